/* A FUSE disk image that stores no page of zeros. The other pages go to the sparse file $THIN_PAGES. Single-threaded. */
#define FUSE_USE_VERSION 31
#define _FILE_OFFSET_BITS 64
#include <errno.h>
#include <fcntl.h>
#include <fuse3/fuse.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { PAGE = 4096 };
static int pages;
static bool *has_data; /* By page. */

static int get_attributes(const char *path, struct stat *status, struct fuse_file_info *info) {
    return fstat(pages, status) ? -errno : 0;
}

static int open_uncached(const char *path, struct fuse_file_info *info) {
    info->direct_io = 1;
    return 0;
}

static int read_image(const char *path, char *bytes, size_t size, off_t offset, struct fuse_file_info *info) {
    if (size % PAGE || offset % PAGE) return -EINVAL;
    memset(bytes, 0, size);
    for (size_t at = 0; at < size; at += PAGE) {
        if (has_data[(offset + at) / PAGE] && pread(pages, bytes + at, PAGE, offset + at) != PAGE) return -EIO;
    }
    return size;
}

static int write_image(const char *path, const char *bytes, size_t size, off_t offset, struct fuse_file_info *info) {
    static const char zeros[PAGE];
    if (size % PAGE || offset % PAGE) return -EINVAL;
    for (size_t at = 0; at < size; at += PAGE) {
        bool is_data = memcmp(bytes + at, zeros, PAGE) != 0;
        has_data[(offset + at) / PAGE] = is_data;
        if (is_data && pwrite(pages, bytes + at, PAGE, offset + at) != PAGE) return -EIO;
    }
    return size;
}

int main(int argc, char **argv) {
    const struct fuse_operations operations = {
        .getattr = get_attributes, .open = open_uncached, .read = read_image, .write = write_image};
    pages = open(getenv("THIN_PAGES"), O_RDWR);
    has_data = pages < 0 ? NULL : calloc(lseek(pages, 0, SEEK_END) / PAGE + 1, sizeof(bool));
    if (!has_data) return 1;
    posix_fadvise(pages, 0, 0, POSIX_FADV_RANDOM);
    return fuse_main(argc, argv, &operations, NULL);
}
