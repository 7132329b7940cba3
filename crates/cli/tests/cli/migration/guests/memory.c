/* Writes, frees, remaps and protects memory on two threads, and checks every page against a model. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

enum { REGIONS = 16, PAGES = 128, WORDS = 512, BYTES = PAGES * WORDS * 8 };

static void require(int holds, const char *what) {
    if (!holds) {
        fprintf(stderr, "wrong: %s\n", what);
        exit(1);
    }
}

static long *map(void *address, int flags) {
    return mmap(address, BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | flags, -1, 0);
}

static void *churn(void *seed_argument) {
    unsigned seed = (unsigned)(long)seed_argument;
    long *regions[REGIONS], model[REGIONS][PAGES] = {0};
    double sum = 0;
    for (int region = 0; region < REGIONS; region++) regions[region] = map(NULL, 0);
    for (long round = 1; access("stop", F_OK) != 0; round++) {
        for (int step = 0; step < 40; step++) {
            int region = rand_r(&seed) % REGIONS, page = rand_r(&seed) % PAGES, action = rand_r(&seed) % 400;
            long *word = regions[region] + page * WORDS;
            require(*word == model[region][page], "a page");
            if (action == 0) {
                map(regions[region], MAP_FIXED);
                for (page = 0; page < PAGES; page++) model[region][page] = 0;
            } else if (action == 1) {
                regions[region] = mremap(regions[region], BYTES, BYTES, MREMAP_MAYMOVE | MREMAP_FIXED, map(NULL, 0));
                require(regions[region] != MAP_FAILED, "mremap");
            } else if (action < 20) {
                madvise(word, WORDS * 8, MADV_DONTNEED);
                model[region][page] = 0;
            } else if (action < 24) {
                mprotect(regions[region], BYTES, PROT_NONE);
                usleep(200);
                mprotect(regions[region], BYTES, PROT_READ | PROT_WRITE);
            } else {
                *word = model[region][page] = round;
            }
        }
        sum += 0.5;
        require(sum * 2 == round, "a floating-point register");
        if (round % 20 == 0) {
            int progress = open("progress", O_WRONLY | O_CREAT | O_APPEND, 0644);
            require(write(progress, ".", 1) == 1 && close(progress) == 0, "progress");
        }
        usleep(500);
    }
    for (int region = 0; region < REGIONS; region++)
        for (int page = 0; page < PAGES; page++) require(regions[region][page * WORDS] == model[region][page], "a last page");
    return NULL;
}

int main(void) {
    pthread_t other;
    pthread_create(&other, NULL, churn, (void *)2);
    FILE *pid = fopen("pid", "w");
    fprintf(pid, "%d\n", getpid());
    fclose(pid);
    churn((void *)1);
    pthread_join(other, NULL);
    puts("ok");
}
