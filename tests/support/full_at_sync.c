/* A disk that takes every write and says only at the sync that it is full, for a process that loads this first.
 *
 * While the file $QUORATE_TEST_FULL exists, syncs of what lies below the folder $QUORATE_TEST_DISK fail with ENOSPC, and
 * what was written there since the last sync is lost: a kernel may drop it. If that file holds a name, only the syncs
 * of files with this name fail, and with EIO. Build: cc -shared -fPIC -o X.so X.c -ldl
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

struct written {
    int file;
    off64_t at;
    size_t count, had; /* bytes written, and how many there were before */
    char *before;
    struct written *earlier;
};

static struct written *unsynced;

static int on_disk(int file, const char *name) {
    char link[64], path[4096] = "";
    const char *disk = getenv("QUORATE_TEST_DISK");
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (*name && (!strrchr(path, '/') || strcmp(strrchr(path, '/') + 1, name))) return 0;
    return disk && length > 0 && (size_t)length >= strlen(disk) && !strncmp(path, disk, strlen(disk));
}

ssize_t pwrite64(int file, const void *data, size_t count, off64_t at) {
    static ssize_t (*real)(int, const void *, size_t, off64_t);
    if (!real) real = dlsym(RTLD_NEXT, "pwrite64");
    if (on_disk(file, "")) {
        struct written *one = malloc(sizeof *one);
        char *before = calloc(1, count);
        ssize_t had = pread64(file, before, count, at);
        *one = (struct written){file, at, count, had < 0 ? 0 : had, before, unsynced};
        unsynced = one;
    }
    return real(file, data, count, at);
}

static int sync_with(const char *name, int file) {
    int (*real)(int) = dlsym(RTLD_NEXT, name);
    ssize_t (*put)(int, const void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pwrite64");
    char only[64] = "";
    FILE *mark = fopen(getenv("QUORATE_TEST_FULL"), "r");
    int is_full = mark != NULL;
    if (mark) fread(only, 1, sizeof only - 1, mark), fclose(mark);
    is_full = is_full && on_disk(file, only);
    for (struct written **place = &unsynced; *place;) {
        struct written *one = *place;
        if (one->file != file) {
            place = &one->earlier;
            continue;
        }
        if (is_full) put(file, one->before, one->count, one->at); /* zeros where there was nothing */
        *place = one->earlier;
        free(one->before);
        free(one);
    }
    if (!is_full) return real(file);
    errno = *only ? EIO : ENOSPC;
    return -1;
}

int fsync(int file) { return sync_with("fsync", file); }
int fdatasync(int file) { return sync_with("fdatasync", file); }
