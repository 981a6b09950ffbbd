/* A library for LD_PRELOAD, with which a slow flush does not block the writes to its file.
 *
 * FUSE locks a file for the length of a flush, which ext4 and XFS do not. A node would then stand
 * still at its next write, instead of answering while it stores nothing. Each flush therefore first
 * waits for the disk in a request that takes no lock. Other file systems reject that request. */
#define _GNU_SOURCE
#include "store.h"

#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static int flush(long call, int file) {
    ioctl(file, FLUSH_GATE);
    return (int)syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }

int fdatasync(int file) { return flush(SYS_fdatasync, file); }
