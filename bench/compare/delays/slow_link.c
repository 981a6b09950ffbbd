// Reads IP packets from the TUN device on standard input, and writes each back after a fixed delay.
// Usage: slow_link MICROSECONDS. It does the work of netem, which many small kernels lack.

#define _GNU_SOURCE
#include <poll.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { TUN = 0, PACKETS_MAX = 1024, PACKET_BYTES_MAX = 65536 };

static struct packet {
    int64_t due_ns;
    ssize_t size;
    char data[PACKET_BYTES_MAX];
} ring[PACKETS_MAX];

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    int64_t delay_ns = atoll(argv[1]) * 1000;
    prctl(PR_SET_TIMERSLACK, 1);  // The default would add 50 microseconds to each wait.
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    uint64_t received = 0, sent = 0;
    for (;;) {
        struct timespec wait = {0, 0};
        if (sent < received) {
            struct packet *oldest = &ring[sent % PACKETS_MAX];
            wait.tv_nsec = oldest->due_ns - now_ns();
            if (wait.tv_nsec <= 0) {
                if (write(TUN, oldest->data, oldest->size) < 0) return 1;
                sent++;
                continue;
            }
        }
        // While the ring is full, packets wait in the device's queue.
        struct pollfd tun = {TUN, received - sent < PACKETS_MAX ? POLLIN : 0, 0};
        if (ppoll(&tun, 1, sent < received ? &wait : nullptr, nullptr) <= 0) continue;
        struct packet *next = &ring[received % PACKETS_MAX];
        next->size = read(TUN, next->data, sizeof next->data);
        if (next->size < 0) return 1;
        next->due_ns = now_ns() + delay_ns;
        received++;
    }
}
