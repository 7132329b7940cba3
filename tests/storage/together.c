/* Another node truncates a file; then two threads on two cores call fstat within microseconds of each other. The second
 * one can come while the kernel stores what the first was answered. Usage: together TURNS */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define MUST(condition) do { if (!(condition)) err(2, "%s", #condition); } while (0)

static const char NAME[] = "together.data";
/* How long the first thread's last fstat took, in nanoseconds: the second one aims at its end. */
static _Atomic long took = 1;
static _Atomic long size, awake, stale;
static sem_t go, done;
static int file;

static long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000 + time.tv_nsec;
}

/* Each node has a pid namespace of its own. */
static long node(void) {
    struct stat status;
    MUST(stat("/proc/self/ns/pid", &status) == 0);
    return status.st_ino;
}

/* Keeps the thread on the first (0) or second (1) CPU that it may use. */
static void pin(int which) {
    cpu_set_t cpus;
    MUST(sched_getaffinity(0, sizeof cpus, &cpus) == 0);
    for (int cpu = 0; cpu < CPU_SETSIZE; cpu++)
        if (CPU_ISSET(cpu, &cpus) && which-- != 0) CPU_CLR(cpu, &cpus);
    MUST(sched_setaffinity(0, sizeof cpus, &cpus) == 0);
}

static void look(void) {
    struct stat status;
    MUST(fstat(file, &status) == 0);
    stale += status.st_size != size;
}

static void *second(void *unused) {
    for (pin(1); sem_wait(&go) == 0; sem_post(&done)) {
        awake = size;
        for (long until = now() + rand() % took; now() < until;) {}
        look();
    }
    return unused;
}

int main(int count, char **words) {
    long length, own = node(), other;
    if (count == 1) {
        while (read(0, &length, sizeof length) > 0) MUST(truncate(NAME, length) == 0 && write(1, &own, sizeof own) > 0);
        return 0;
    }
    int orders[2], answers[2];
    MUST(close(creat(NAME, 0644)) == 0 && (file = open(NAME, O_PATH | O_CLOEXEC)) >= 0);
    MUST(pipe2(orders, O_CLOEXEC) == 0 && pipe2(answers, O_CLOEXEC) == 0);
    if (fork() == 0) MUST(dup2(orders[0], 0) == 0 && dup2(answers[1], 1) == 1 && execl(words[0], words[0], NULL) == 0);
    close(answers[1]);
    pthread_t thread;
    MUST(sem_init(&go, 0, 0) == 0 && sem_init(&done, 0, 0) == 0 && pthread_create(&thread, NULL, second, NULL) == 0);
    pin(0);
    for (length = 1; length <= atol(words[1]); length++) {
        MUST(write(orders[1], &length, sizeof length) > 0 && read(answers[0], &other, sizeof other) > 0 && other != own);
        size = length;
        for (sem_post(&go); awake != length;) {}
        long began = now();
        look();
        took = now() - began + 1;
        sem_wait(&done);
    }
    printf("%ld stale sizes in %s turns\n", (long)stale, words[1]);
    return stale != 0;
}
