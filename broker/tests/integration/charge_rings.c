/* A preloaded library that charges io_uring's rings to RLIMIT_MEMLOCK on any kernel and for any user, as Linux 6.14
 * does for an unprivileged one. It sets the limit to LIMIT_KIB, of which other processes hold TAKEN_KIB. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/io_uring.h>
#include <stdatomic.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/types.h>

enum { PAGE = 4096, DESCRIPTORS = 4096 };
static atomic_long total = TAKEN_KIB << 10, charged[DESCRIPTORS];
/* The real limit is left alone, because it also applies to the rings of other tests. */
static struct rlimit limit = {LIMIT_KIB << 10, LIMIT_KIB << 10};

static long whole_pages(long bytes) { return (bytes + PAGE - 1) / PAGE * PAGE; }

int getrlimit(__rlimit_resource_t resource, struct rlimit *value) {
    if (resource != RLIMIT_MEMLOCK) return prlimit(0, resource, 0, value);
    *value = limit;
    return 0;
}

int setrlimit(__rlimit_resource_t resource, const struct rlimit *value) {
    if (resource != RLIMIT_MEMLOCK) return prlimit(0, resource, value, 0);
    limit = *value;
    return 0;
}

long syscall(long number, long a, long b, long c, long d, long e, long f) {
    static long (*_Atomic next)(long, ...);
    if (!next) next = dlsym(RTLD_NEXT, "syscall");
    if (number != SYS_io_uring_setup) return next(number, a, b, c, d, e, f);
    /* The submission entries, the two queues with their header, and the queue of receive buffers. */
    long completions = ((struct io_uring_params *)b)->cq_entries;
    long bytes = whole_pages(a * 64) + whole_pages(64 + completions * 16 + a * 4) + PAGE;
    if ((rlim_t)(total + bytes) > limit.rlim_cur) {
        errno = ENOMEM;
        return -1;
    }
    long ring = next(number, a, b);
    if (ring >= 0 && ring < DESCRIPTORS) total += charged[ring] = bytes;
    return ring;
}

int close(int descriptor) {
    if (descriptor >= 0 && descriptor < DESCRIPTORS) total -= atomic_exchange(&charged[descriptor], 0);
    return syscall(SYS_close, descriptor, 0, 0, 0, 0, 0);
}
