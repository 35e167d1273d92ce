// Measures what the disk and the host add to a durable commit, without a broker.
//
// One thread writes 4 KiB with O_DIRECT to a file that is already allocated, calls fdatasync, and pauses. One thread
// per core only sleeps for the same pause, and measures how late it wakes up. The program prints "ready" when it
// starts to measure, and one line of JSON after SECONDS or on SIGTERM.
//
//   cc -O2 -pthread -o fsync_latency fsync_latency.c && ./fsync_latency FILE SECONDS PAUSE_US
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { BLOCK_BYTES = 4096, FILE_BYTES = 4 << 20, MAX_SAMPLES = 2000000 };

struct samples {
  double ms[MAX_SAMPLES];
  _Atomic long count;
};

static struct samples syncs, timer_delays;
static _Atomic int is_stopping;
static int pause_us;

static double now_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

static void stop(int signal_number) {
  (void)signal_number;
  is_stopping = 1;
}

static void record(struct samples *samples, double ms) {
  long index = samples->count++;
  if (index < MAX_SAMPLES) samples->ms[index] = ms;
}

static int compare_doubles(const void *a, const void *b) {
  double x = *(const double *)a, y = *(const double *)b;
  return (x > y) - (x < y);
}

static void print_percentiles(const char *name, struct samples *samples) {
  long count = samples->count < MAX_SAMPLES ? samples->count : MAX_SAMPLES;
  if (!count) return;
  qsort(samples->ms, count, sizeof *samples->ms, compare_doubles);
  printf(",\"%s_p50_ms\":%.3f,\"%s_p99_ms\":%.3f,\"%s_max_ms\":%.3f", name, samples->ms[count / 2], name,
         samples->ms[count * 99 / 100], name, samples->ms[count - 1]);
}

static void *measure_timer(void *core) {
  cpu_set_t cores;
  CPU_ZERO(&cores);
  CPU_SET((intptr_t)core, &cores);
  sched_setaffinity(0, sizeof cores, &cores);
  while (!is_stopping) {
    double due = now_ms() + pause_us / 1e3;
    usleep(pause_us);
    double delay = now_ms() - due;
    // SIGTERM can end the sleep early.
    if (delay >= 0) record(&timer_delays, delay);
  }
  return NULL;
}

int main(int argc, char **argv) {
  if (argc != 4) {
    fprintf(stderr, "usage: fsync_latency FILE SECONDS PAUSE_US\n");
    return 2;
  }
  pause_us = atoi(argv[3]);
  int file = open(argv[1], O_RDWR | O_CREAT | O_DIRECT, 0644);
  char *buffer;
  if (file < 0 || posix_memalign((void **)&buffer, BLOCK_BYTES, FILE_BYTES)) {
    perror(argv[1]);
    return 1;
  }

  // Write the whole file first, so that the measured writes allocate no blocks.
  memset(buffer, 1, FILE_BYTES);
  if (pwrite(file, buffer, FILE_BYTES, 0) != FILE_BYTES || fsync(file)) {
    perror("write");
    return 1;
  }

  signal(SIGTERM, stop);
  pthread_t timers[CPU_SETSIZE];
  int timer_count = 0;
  cpu_set_t cores;
  sched_getaffinity(0, sizeof cores, &cores);
  for (intptr_t core = 0; pause_us && core < CPU_SETSIZE; core++) {
    if (CPU_ISSET(core, &cores) && pthread_create(&timers[timer_count++], NULL, measure_timer, (void *)core)) {
      fprintf(stderr, "cannot start a thread\n");
      return 1;
    }
  }
  puts("ready");
  fflush(stdout);

  double deadline = now_ms() + atof(argv[2]) * 1e3;
  for (off_t offset = 0; now_ms() < deadline && !is_stopping; offset = (offset + BLOCK_BYTES) % FILE_BYTES) {
    double started = now_ms();
    if (pwrite(file, buffer, BLOCK_BYTES, offset) != BLOCK_BYTES || fdatasync(file)) {
      perror("sync");
      return 1;
    }
    record(&syncs, now_ms() - started);
    usleep(pause_us);
  }
  is_stopping = 1;
  while (timer_count) pthread_join(timers[--timer_count], NULL);

  printf("{\"syncs\":%ld", (long)syncs.count);
  print_percentiles("sync", &syncs);
  print_percentiles("timer_delay", &timer_delays);
  puts("}");
}
