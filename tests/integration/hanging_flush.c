// A library for LD_PRELOAD that holds each flush back while the file HANG_WHILE_PRESENT exists.

#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int flush(long call, int file) {
    while (access(getenv("HANG_WHILE_PRESENT"), F_OK) == 0) usleep(20000);
    return syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }

int fdatasync(int file) { return flush(SYS_fdatasync, file); }
