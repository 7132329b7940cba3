// Examines the root directory with each kind of call until the file `stop` exists. Fails if its device changes.
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>

static dev_t first;

static void compare(const char *call, long result, const dev_t *device) {
    if (result != 0 || *device != first) {
        fprintf(stderr, "%s: result %ld, device %lx, first %lx\n", call, result, (long)*device, (long)first);
        exit(1);
    }
}

// The carry flag and the arguments survive a system call.
static long inline_fstat(int root, struct stat *found) {
    long result;
    unsigned char carry;
    __asm__ volatile("stc; mov $5, %%eax; syscall" : "=&a"(result), "=@ccc"(carry) : "D"(root), "S"(found) : "rcx", "r11", "memory");
    return carry ? result : -1;
}

static void *examine(void *unused) {
    int root = open("/", O_PATH);
    struct stat found;
    uint32_t extended[64];
    while (access("stop", F_OK) != 0) {
        for (int round = 0; round < 200; round++) {
            compare("stat", stat("/", &found), &found.st_dev);
            compare("lstat", lstat("/", &found), &found.st_dev);
            compare("fstat", fstat(root, &found), &found.st_dev);
            compare("fstatat", fstatat(root, ".", &found, 0), &found.st_dev);
            compare("inline", inline_fstat(root, &found), &found.st_dev);
            long result = syscall(SYS_statx, AT_FDCWD, "/", 0, 0, extended);
            found.st_dev = makedev(extended[34], extended[35]);
            compare("statx", result, &found.st_dev);
            compare("failure", stat("", &found) + 1, &found.st_dev);
        }
        // Other calls of the same wrapper still work, and can be interrupted by a move.
        syscall(SYS_poll, NULL, 0, 1);
    }
    return unused;
}

int main(void) {
    struct stat root;
    pthread_t other;
    if (stat("/", &root) != 0) return 1;
    first = root.st_dev;
    if (pthread_create(&other, NULL, examine, NULL) != 0) return 1;
    puts("ready");
    fflush(stdout);
    examine(NULL);
    return pthread_join(other, NULL);
}
