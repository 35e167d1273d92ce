// Measures a disk's fsync latency without a broker: 4 KiB O_DIRECT writes to a preallocated file, each followed by
// fdatasync and a pause.
//
//   cc -O2 -o fsync_latency fsync_latency.c && ./fsync_latency FILE SECONDS PAUSE_US
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { BLOCK_BYTES = 4096, FILE_BYTES = 64 << 20, FILL_BYTES = 1 << 20, MAX_SAMPLES = 2000000 };

static double latencies_ms[MAX_SAMPLES];

static double now_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

static int compare_doubles(const void *a, const void *b) {
  double x = *(const double *)a, y = *(const double *)b;
  return (x > y) - (x < y);
}

int main(int argc, char **argv) {
  if (argc != 4) {
    fprintf(stderr, "usage: fsync_latency FILE SECONDS PAUSE_US\n");
    return 2;
  }
  int file = open(argv[1], O_RDWR | O_CREAT | O_DIRECT, 0644);
  char *buffer;
  if (file < 0 || posix_memalign((void **)&buffer, BLOCK_BYTES, FILL_BYTES)) {
    perror(argv[1]);
    return 1;
  }

  // Write the whole file first, so that the measured writes allocate no blocks.
  memset(buffer, 1, FILL_BYTES);
  for (off_t offset = 0; offset < FILE_BYTES; offset += FILL_BYTES) {
    if (pwrite(file, buffer, FILL_BYTES, offset) != FILL_BYTES) {
      perror("write");
      return 1;
    }
  }
  fsync(file);

  long count = 0;
  double deadline = now_ms() + atof(argv[2]) * 1e3;
  for (off_t offset = 0; now_ms() < deadline && count < MAX_SAMPLES; offset = (offset + BLOCK_BYTES) % FILE_BYTES) {
    double started = now_ms();
    if (pwrite(file, buffer, BLOCK_BYTES, offset) != BLOCK_BYTES || fdatasync(file)) {
      perror("sync");
      return 1;
    }
    latencies_ms[count++] = now_ms() - started;
    usleep(atoi(argv[3]));
  }
  qsort(latencies_ms, count, sizeof *latencies_ms, compare_doubles);
  printf("%ld syncs, ms: p50 %.3f p99 %.3f p99.9 %.3f max %.1f\n", count, latencies_ms[count / 2],
         latencies_ms[count * 99 / 100], latencies_ms[count * 999 / 1000], latencies_ms[count - 1]);
}
