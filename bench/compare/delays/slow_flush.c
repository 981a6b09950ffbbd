// A library for LD_PRELOAD that makes each fsync and fdatasync last at least BENCH_FLUSH_US.
// The real flush still happens. The file BENCH_FLUSH_TOTALS counts the flushes and their time.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static struct totals {
    _Atomic int64_t flushes;
    _Atomic int64_t ns;
} *totals;
static int64_t flush_ns;

[[gnu::constructor]] static void start(void) {
    flush_ns = atoll(getenv("BENCH_FLUSH_US")) * 1000;
    int file = open(getenv("BENCH_FLUSH_TOTALS"), O_RDWR);
    totals = mmap(nullptr, sizeof *totals, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (totals == MAP_FAILED) abort();
    close(file);
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static int flush_slowly(long call, int file) {
    int64_t began_ns = now_ns();
    int result = syscall(call, file);
    int64_t end_ns = began_ns + flush_ns;
    struct timespec end = {end_ns / 1000000000, end_ns % 1000000000};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, nullptr) == EINTR) continue;
    totals->flushes++;
    totals->ns += now_ns() - began_ns;
    return result;
}

int fsync(int file) { return flush_slowly(SYS_fsync, file); }

int fdatasync(int file) { return flush_slowly(SYS_fdatasync, file); }
