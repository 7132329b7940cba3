// Checks that threads keep their widest vector registers while they yield to each other.
#include <assert.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>

#define YIELD_HOLDING(move, name) \
    asm volatile(move " (%1), %%" name "; syscall; " move " %%" name ", (%2)" \
                 : "+a"(call) : "r"(before), "r"(after) : "rcx", "r11", "xmm15", "memory")

static void *check(void *number) {
    for (int round = 0; round < 200; round++) {
        unsigned char before[64], after[64] = {0};
        long call = SYS_sched_yield;
        int is_wide = __builtin_cpu_supports("avx512f");
        memset(before, 1 + round + (uintptr_t)number, sizeof before);
        if (is_wide) YIELD_HOLDING("vmovdqu64", "zmm31");
        else YIELD_HOLDING("vmovdqu", "ymm15");
        assert(memcmp(before, after, is_wide ? 64 : 32) == 0);
    }
    return NULL;
}

int main(void) {
    pthread_t threads[3];
    for (uintptr_t i = 0; i < 3; i++) assert(pthread_create(&threads[i], NULL, check, (void *)i) == 0);
    for (int i = 0; i < 3; i++) assert(pthread_join(threads[i], NULL) == 0);
    puts("ok");
}
