/* Delays each sync by the milliseconds in the file $SYNC_DELAY_PREFIX<pid>, while it exists.
 * Delays each positioned write by $WRITE_DELAY_US, and adds its size to the counter in the file $WRITE_DELAY_COUNTER.
 * Resolves the name IP.test to IP. While $NAME_FAULT_FILE exists that takes 5 s, and fails if the file says "dead". */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static useconds_t write_delay_us;
static uint64_t *delayed_bytes;

__attribute__((constructor)) static void configure(void) {
    const char *delay = getenv("WRITE_DELAY_US"), *counter = getenv("WRITE_DELAY_COUNTER");
    if (!delay || !counter)
        return;
    int fd = open(counter, O_RDWR | O_CLOEXEC);
    delayed_bytes = mmap(NULL, sizeof *delayed_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (delayed_bytes == MAP_FAILED)
        abort();
    close(fd);
    write_delay_us = strtoul(delay, NULL, 10);
}

static ssize_t delayed_write(long call, int fd, const void *data, size_t count, off64_t offset) {
    if (write_delay_us)
        usleep(write_delay_us);
    /* The last argument is the upper half of pwritev's offset, which 64-bit kernels ignore. */
    ssize_t written = syscall(call, fd, data, count, offset, 0L);
    if (delayed_bytes && written > 0)
        __atomic_fetch_add(delayed_bytes, written, __ATOMIC_RELAXED);
    return written;
}

ssize_t pwrite64(int fd, const void *bytes, size_t len, off64_t offset) {
    return delayed_write(SYS_pwrite64, fd, bytes, len, offset);
}

ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t offset) {
    return delayed_write(SYS_pwritev, fd, parts, count, offset);
}

static int delayed(long call, int fd) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s%d", getenv("SYNC_DELAY_PREFIX"), getpid());
    FILE *file = fopen(path, "re");
    if (file) {
        unsigned ms;
        if (fscanf(file, "%u", &ms) == 1) {
            usleep(ms % 500 * 1000);
            for (; ms >= 500 && access(path, F_OK) == 0; ms -= 500)
                usleep(500 * 1000);
        }
        fclose(file);
    }
    return syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
    __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
    const char *fault = getenv("NAME_FAULT_FILE"), *suffix = name ? strstr(name, ".test") : NULL;
    if (!fault || !suffix)
        return next(name, service, hints, result);
    FILE *file = fopen(fault, "re");
    if (file) {
        int is_dead = fgetc(file) == 'd';
        fclose(file);
        sleep(5);
        if (is_dead)
            return EAI_AGAIN;
    }
    char address[NI_MAXHOST];
    snprintf(address, sizeof address, "%.*s", (int)(suffix - name), name);
    return next(address, service, hints, result);
}
