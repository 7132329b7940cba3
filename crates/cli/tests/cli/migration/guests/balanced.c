// balanced KIND...: a worker for each kind works until the balancer has moved it, and then runs new code in that way.
// The new code must see the device number that the worker began with. A single worker is the process itself.
// `balanced placed` runs `balanced spawn` as a placed program.
// With -DLIBRARY this is the library that the kind `library` loads from /tmp/library.so.
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/wait.h>
#include <unistd.h>

#ifdef LIBRARY
dev_t device_without_libc(void) {
    struct stat root;
    long result;
    __asm__ volatile("mov $4, %%eax; syscall" : "=&a"(result) : "D"("/"), "S"(&root) : "rcx", "r11", "memory");
    return result == 0 ? root.st_dev : 0;
}
#else
static dev_t device(void) {
    struct stat root;
    return stat("/", &root) == 0 ? root.st_dev : 0;
}

// The root's device number on the present node.
static dev_t device_of_node(void) {
    FILE *mounts = fopen("/proc/self/mountinfo", "re");
    unsigned high = 0, low = 0;
    char path[4096] = "";
    while (strcmp(path, "/") != 0) {
        if (fscanf(mounts, "%*d %*d %u:%u %*s %4095s%*[^\n]", &high, &low, path) != 3) exit(2);
    }
    fclose(mounts);
    return makedev(high, low);
}

static void compute(void) {
    for (volatile long count = 0; count < 20000000; count++) {}
}

static void work_until_moved(dev_t first) {
    while (device_of_node() == first) compute();
}

// Overloads this node until `stop` exists. The balancer leaves a process with an open directory alone.
static void overload(void) {
    if (fork() == 0) {
        // A placed program cannot move while it shares its input.
        close(STDIN_FILENO);
        if (setsid() > 0 && fork() == 0 && opendir("/usr")) {
            fork();
            while (access("stop", F_OK) != 0) compute();
        }
        _exit(0);
    }
    wait(NULL);
}

static int has_failed(pid_t child) {
    int status;
    return waitpid(child, &status, 0) != child || status != 0;
}

static int work(char *program, const char *kind) {
    dev_t first = device();
    char wanted[32], *arguments[] = {program, "check", wanted, NULL};
    pid_t child = -1;
    snprintf(wanted, sizeof wanted, "%lu", (unsigned long)first);
    work_until_moved(first);
    if (strcmp(kind, "library") == 0) {
        // A library without system calls of its own needs no return.
        if (!dlopen("libm.so.6", RTLD_NOW) || device_of_node() == first) return 1;
        void *library = dlopen("/tmp/library.so", RTLD_NOW);
        dev_t (*other)(void) = (dev_t (*)(void))dlsym(library, "device_without_libc");
        return other() != first;
    }
    // A datagram socket keeps the program from being placed.
    int pair[2];
    if (socketpair(AF_UNIX, SOCK_DGRAM, 0, pair) != 0) return 1;
    // A netlink socket keeps the process from returning.
    if (strcmp(kind, "stranded") == 0 && socket(AF_NETLINK, SOCK_RAW, 0) < 0) return 1;
    if (strcmp(kind, "exec") == 0) return execv(program, arguments);
    if (strcmp(kind, "spawn") == 0) {
        posix_spawn(&child, program, NULL, NULL, arguments, environ);
    } else if ((child = strcmp(kind, "vfork") == 0 ? vfork() : fork()) == 0) {
        _exit(execv(program, arguments));
    }
    return has_failed(child);
}

// Starts the program until it runs on another node.
static int run_placed(char *program) {
    char origin[32];
    snprintf(origin, sizeof origin, "%lu", (unsigned long)device());
    overload();
    for (;;) {
        usleep(200000);
        pid_t child = fork();
        if (child == 0) _exit(execl(program, program, "placed", origin, NULL));
        if (!has_failed(child)) return 0;
    }
}

int main(int count, char **arguments) {
    if (strcmp(arguments[1], "check") == 0) return device() != strtoul(arguments[2], NULL, 10);
    if (strcmp(arguments[1], "placed") == 0) {
        if (count == 2) return run_placed(arguments[0]);
        if (device() == strtoul(arguments[2], NULL, 10)) return 1;
        count = 2;
        arguments[1] = "spawn";
    }
    overload();
    if (count == 2) {
        printf("%s %d\n", arguments[1], work(arguments[0], arguments[1]));
        return 0;
    }
    pid_t workers[count];
    for (int index = 1; index < count; index++) {
        if ((workers[index] = fork()) == 0) exit(work(arguments[0], arguments[index]));
    }
    for (int index = 1; index < count; index++) printf("%s %d\n", arguments[index], has_failed(workers[index]));
    return 0;
}
#endif
