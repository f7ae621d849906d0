/* Makes a process count $WIDE_CORES cores, and gives each of its large reads, writes or sends a fixed rate, however many run.
 * The file $WIDE_GAUGE says which calls are slow, and counts those that are running.
 * A large write of zeros is skipped, so that a sparse model takes no memory. The files' holes read as zeros anyway. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { READS = 1, WRITES = 2, SENDS = 3, LARGE_BYTES = 65537, TLS_RECORD_BYTES = 16384, BYTES_PER_US = 5 };
static struct {
    _Atomic uint32_t slow, running;
} *gauge;

__attribute__((constructor)) static void configure(void) {
    int fd = open(getenv("WIDE_GAUGE"), O_RDWR | O_CLOEXEC);
    gauge = mmap(NULL, sizeof *gauge, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (gauge == MAP_FAILED)
        abort();
    close(fd);
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    (void)pid;
    memset(set, 0, size);
    for (int cpu = 0; cpu < atoi(getenv("WIDE_CORES")); cpu++)
        CPU_SET_S(cpu, size, set);
    return 0;
}

static ssize_t paced(uint32_t kind, ssize_t done) {
    if (gauge->slow == kind && done >= (kind == SENDS ? TLS_RECORD_BYTES : LARGE_BYTES)) {
        gauge->running++;
        usleep(done / BYTES_PER_US);
        gauge->running--;
    }
    return done;
}

ssize_t pread64(int fd, void *to, size_t size, off64_t at) {
    return paced(READS, syscall(SYS_pread64, fd, to, size, at));
}

ssize_t pwrite64(int fd, const void *from, size_t size, off64_t at) {
    const char *bytes = from;
    int is_hole = size >= LARGE_BYTES && !bytes[0] && !memcmp(bytes, bytes + 1, size - 1);
    return paced(WRITES, is_hole ? (ssize_t)size : syscall(SYS_pwrite64, fd, from, size, at));
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return paced(SENDS, syscall(SYS_writev, fd, parts, count));
}
