// Mounts a FUSE file on the existing file PATH. Its contents are in memory, and each fsync takes SYNC_US.
// A loop device turns it into a disk with slow flushes, also on kernels without dm-delay. Needs root.
//
// With `parallel`, it resembles cloud block storage instead: each write takes SYNC_US, however many are in flight, and
// an fsync has nothing left to do. The loop device must then use direct I/O, or it submits one write at a time.
// Each line of standard input then limits the bandwidth of its writes to that many bytes per second.
//
//   cc -O2 -pthread -o slow_file slow_file.c && ./slow_file PATH BYTES SYNC_US serial|parallel
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { WRITE_BYTES_MAX = 1 << 20, REQUEST_BYTES_MAX = WRITE_BYTES_MAX + 4096, DELAYED_MAX = 256 };

static int channel, sync_us, is_parallel;
static char *contents;
static size_t file_bytes;
// Zero means that the bandwidth is not limited.
static _Atomic long long bytes_per_s;

// The writes whose responses are not due yet, in a ring. The oldest is due first.
static struct delayed_write {
  struct fuse_in_header request;
  struct fuse_write_out out;
  long long due_ns;
} delayed[DELAYED_MAX];
static size_t delayed_head, delayed_tail;

static long long now_ns(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static void *read_limits(void *unused) {
  for (long long limit; scanf("%lld", &limit) == 1;) {
    // On a virtual machine, the first use of a page can take a third of the time that its write is allowed.
    if (madvise(contents, file_bytes, MADV_POPULATE_WRITE)) exit(1);
    bytes_per_s = limit;
    puts("limited");
    fflush(stdout);
  }
  return unused;
}

// Returns when a write that arrives now is complete. Writes take turns for the bandwidth, and cannot save it up.
static long long completion_ns(size_t length) {
  static long long busy_until_ns;
  long long now = now_ns(), limit = bytes_per_s;
  if (busy_until_ns < now) busy_until_ns = now;
  if (limit) busy_until_ns += length * 1000000000LL / limit;
  return busy_until_ns + sync_us * 1000LL;
}

static void respond(const struct fuse_in_header *request, int error, void *body, size_t length) {
  struct fuse_out_header header = {.len = sizeof header + length, .error = -error, .unique = request->unique};
  struct iovec parts[] = {{&header, sizeof header}, {body, length}};
  // ENOENT means that the request was interrupted.
  if (writev(channel, parts, 2) < 0 && errno != ENOENT) exit(1);
}

// Responds to delayed writes as they become due, until there are none or another request can be served.
static void finish_delayed_writes(void) {
  while (delayed_head < delayed_tail) {
    struct delayed_write *oldest = &delayed[delayed_head % DELAYED_MAX];
    long long wait_ns = oldest->due_ns - now_ns();
    if (wait_ns <= 0) {
      respond(&oldest->request, 0, &oldest->out, sizeof oldest->out);
      delayed_head++;
      continue;
    }
    struct pollfd requests = {.fd = delayed_tail - delayed_head < DELAYED_MAX ? channel : -1, .events = POLLIN};
    if (ppoll(&requests, 1, &(struct timespec){wait_ns / 1000000000, wait_ns % 1000000000}, NULL) > 0) return;
  }
}

static size_t within_file(size_t offset, size_t length) {
  return offset >= file_bytes ? 0 : length < file_bytes - offset ? length : file_bytes - offset;
}

static void handle(const struct fuse_in_header *request) {
  const void *body = request + 1;
  if (request->opcode == FUSE_INIT) {
    struct fuse_init_out out = {.major = FUSE_KERNEL_VERSION, .minor = FUSE_KERNEL_MINOR_VERSION,
                                .flags = FUSE_BIG_WRITES | FUSE_MAX_PAGES | FUSE_ASYNC_DIO,
                                .max_background = DELAYED_MAX, .max_write = WRITE_BYTES_MAX,
                                .max_pages = WRITE_BYTES_MAX / 4096};
    respond(request, 0, &out, sizeof out);
  } else if (request->opcode == FUSE_GETATTR) {
    struct fuse_attr_out out = {.attr_valid = 86400, .attr = {.size = file_bytes, .mode = S_IFREG | 0600, .nlink = 1}};
    respond(request, 0, &out, sizeof out);
  } else if (request->opcode == FUSE_OPEN) {
    struct fuse_open_out out = {.open_flags = FOPEN_DIRECT_IO};
    respond(request, 0, &out, sizeof out);
  } else if (request->opcode == FUSE_READ) {
    const struct fuse_read_in *in = body;
    respond(request, 0, contents + in->offset, within_file(in->offset, in->size));
  } else if (request->opcode == FUSE_WRITE) {
    const struct fuse_write_in *in = body;
    struct fuse_write_out out = {.size = within_file(in->offset, in->size)};
    long long due_ns = completion_ns(out.size);
    memcpy(contents + in->offset, in + 1, out.size);
    if (is_parallel) {
      delayed[delayed_tail++ % DELAYED_MAX] = (struct delayed_write){*request, out, due_ns};
    } else {
      respond(request, 0, &out, sizeof out);
    }
  } else if (request->opcode == FUSE_FSYNC) {
    if (!is_parallel) usleep(sync_us);
    respond(request, 0, NULL, 0);
  } else if (request->opcode != FUSE_FORGET && request->opcode != FUSE_INTERRUPT) {
    respond(request, ENOSYS, NULL, 0);
  }
}

int main(int argc, char **argv) {
  if (argc != 5 || (strcmp(argv[4], "serial") && strcmp(argv[4], "parallel"))) {
    fprintf(stderr, "usage: slow_file PATH BYTES SYNC_US serial|parallel\n");
    return 2;
  }
  file_bytes = atoll(argv[2]);
  sync_us = atoi(argv[3]);
  is_parallel = !strcmp(argv[4], "parallel");
  contents = mmap(NULL, file_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  channel = open("/dev/fuse", O_RDWR);
  char options[80];
  snprintf(options, sizeof options, "fd=%d,rootmode=%o,user_id=0,group_id=0", channel, S_IFREG);
  if (contents == MAP_FAILED || channel < 0 || mount("slow_file", argv[1], "fuse", 0, options)) {
    perror(argv[1]);
    return 1;
  }
  madvise(contents, file_bytes, MADV_HUGEPAGE);
  // A real device neither oversleeps nor waits for a core.
  prctl(PR_SET_TIMERSLACK, 1);
  setpriority(PRIO_PROCESS, 0, -20);
  pthread_create(&(pthread_t){0}, NULL, read_limits, NULL);
  puts("mounted");
  fflush(stdout);
  // Requests are served one at a time, so a serial flush also delays writes, as it does on a SATA disk.
  struct fuse_in_header *request = malloc(REQUEST_BYTES_MAX);
  while (read(channel, request, REQUEST_BYTES_MAX) > 0) {
    handle(request);
    finish_delayed_writes();
  }
}
