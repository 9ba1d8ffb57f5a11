"""What `test_disk_faults.py` shares with other tests."""

IN_FRONT = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/types.h>
#include <unistd.h>

#ifndef STORE
#define STORE "queues.sqlite"
#endif

static int is(const char *what, int fd) {
    char path[4096], link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t size = readlink(link, path, sizeof path - 1);
    path[size < 0 ? 0 : size] = 0;
    if (!strstr(path, STORE)) return 0;
    snprintf(path, sizeof path, "%s/%s", getenv("DISK_TROUBLE"), what);
    return access(path, F_OK) == 0;
}
#define SYNC(name) \
    int name(int fd) { \
        while (is("frozen", fd)) usleep(10000); \
        if (is("fsync", fd)) { errno = EIO; return -1; } \
        return ((int (*)(int))dlsym(RTLD_NEXT, #name))(fd); \
    }
#define WRITE(name) \
    ssize_t name(int fd, const void *data, size_t size, off_t at) { \
        if (is("full", fd)) { errno = ENOSPC; return -1; } \
        return ((ssize_t (*)(int, const void *, size_t, off_t))dlsym(RTLD_NEXT, #name))(fd, data, size, at); \
    }
SYNC(fsync)
SYNC(fdatasync)
WRITE(pwrite)
WRITE(pwrite64)
"""
