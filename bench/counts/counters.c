// Counts what Python cannot count itself. The probe loads this library with ctypes.

#define _GNU_SOURCE
#include <linux/perf_event.h>
#include <stddef.h>
#include <sys/syscall.h>
#include <unistd.h>

// These declarations are CPython's, repeated so that its headers need not be installed.
typedef struct {
    void *context;
    void *(*malloc)(void *, size_t);
    void *(*calloc)(void *, size_t, size_t);
    void *(*realloc)(void *, void *, size_t);
    void (*free)(void *, void *);
} Allocator;
enum { PYMEM_DOMAIN_OBJ = 2 };
void PyMem_GetAllocator(int domain, Allocator *allocator);
void PyMem_SetAllocator(int domain, Allocator *allocator);

static Allocator original;
unsigned long long allocations; // The GIL protects it.

static void *counted_malloc(void *context, size_t size) {
    allocations++;
    return original.malloc(context, size);
}

static void *counted_calloc(void *context, size_t count, size_t size) {
    allocations++;
    return original.calloc(context, count, size);
}

// Starts counting the calls of Python's object allocator.
void count_allocations(void) {
    PyMem_GetAllocator(PYMEM_DOMAIN_OBJ, &original);
    Allocator counted = original;
    counted.malloc = counted_malloc;
    counted.calloc = counted_calloc;
    PyMem_SetAllocator(PYMEM_DOMAIN_OBJ, &counted);
}

// Returns a descriptor that counts a kernel tracepoint in the calling thread and in the threads
// that it starts later, or -1.
int count_tracepoint(int id) {
    struct perf_event_attr event = {
        .type = PERF_TYPE_TRACEPOINT, .size = sizeof event, .config = id, .inherit = 1};
    return syscall(SYS_perf_event_open, &event, 0, -1, -1, PERF_FLAG_FD_CLOEXEC);
}
