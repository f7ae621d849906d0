/* Delays each sync by the milliseconds in the file $SYNC_DELAY_PREFIX<pid>, while it exists. */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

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
