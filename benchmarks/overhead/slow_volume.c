/* Limits the rate at which all processes together write to one folder. volume.py builds it for LD_PRELOAD.
 *
 * The build defines VOLUME (the folder, with a trailing slash), METER (a file with one `struct meter`) and
 * MEGABYTES_PER_SECOND. A write goes to the real disk, and its caller then sleeps until the volume would have taken it.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000L
/* Smaller writes, such as log lines, are free. */
#define MIN_BYTES 4096
/* The volume's queue keeps it busy for this long while a writer prepares its next block. */
#define QUEUE_NANOSECONDS (SECOND / 50)

static struct meter {
    atomic_long written_bytes;
    atomic_long busy_until;
} *meter;

__attribute__((constructor)) static void map_meter(void) {
    int fd = open(METER, O_RDWR);
    meter = mmap(NULL, sizeof *meter, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (meter == MAP_FAILED) {
        perror(METER);
        abort();
    }
    close(fd);
}

static int is_on_volume(int fd) {
    char link[32], start[sizeof VOLUME - 1];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, start, sizeof start) == sizeof start && memcmp(start, VOLUME, sizeof start) == 0;
}

static long read_clock(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND + now.tv_nsec;
}

static void wait_for_volume(long began, long bytes) {
    long earliest = began - QUEUE_NANOSECONDS, previous = meter->busy_until, end;
    do {
        end = (previous > earliest ? previous : earliest) + bytes * 1000 / MEGABYTES_PER_SECOND;
    } while (!atomic_compare_exchange_weak(&meter->busy_until, &previous, end));
    struct timespec until = {end / SECOND, end % SECOND};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL) == EINTR) {
    }
    meter->written_bytes += bytes;
}

/* Defines the function `name`, whose parameter `fd` is the file that it writes. */
#define LIMIT(name, parameters, ...)                  \
    ssize_t name parameters {                         \
        static __typeof__(name) *original;            \
        if (!original) {                              \
            original = dlsym(RTLD_NEXT, #name);       \
        }                                             \
        long began = read_clock();                    \
        ssize_t bytes = original(__VA_ARGS__);        \
        if (bytes >= MIN_BYTES && is_on_volume(fd)) { \
            wait_for_volume(began, bytes);            \
        }                                             \
        return bytes;                                 \
    }

LIMIT(write, (int fd, const void *data, size_t size), fd, data, size)
LIMIT(writev, (int fd, const struct iovec *parts, int count), fd, parts, count)
LIMIT(pwrite64, (int fd, const void *data, size_t size, off64_t at), fd, data, size, at)
LIMIT(pwritev64v2, (int fd, const struct iovec *parts, int count, off64_t at, int flags), fd, parts, count, at, flags)
LIMIT(sendfile64, (int fd, int source, off64_t *from, size_t size), fd, source, from, size)
LIMIT(copy_file_range, (int source, off64_t *from, int fd, off64_t *at, size_t size, unsigned flags),
      source, from, fd, at, size, flags)
