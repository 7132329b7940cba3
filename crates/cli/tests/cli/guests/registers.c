// Checks that the widest vector registers survive switches between threads, and signal handlers.
#include <assert.h>
#include <pthread.h>
#include <setjmp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define CALL_HOLDING(move, name) \
    asm volatile(move " (%3), %%" name "; syscall; " move " %%" name ", (%4)" \
                 : "+a"(call) : "D"(first), "S"(second), "r"(before), "r"(after) : "rcx", "r11", "xmm15", "memory")

// Makes a system call while a register is filled with a byte.
static void hold(int byte, long call, long first, long second) {
    unsigned char before[64], after[64] = {0};
    int is_wide = __builtin_cpu_supports("avx512f");
    memset(before, byte, sizeof before);
    if (is_wide) CALL_HOLDING("vmovdqu64", "zmm31");
    else CALL_HOLDING("vmovdqu", "ymm15");
    assert(memcmp(before, after, is_wide ? 64 : 32) == 0);
}

static void *yield(void *number) {
    for (int round = 0; round < 200; round++) hold(round + (uintptr_t)number, SYS_sched_yield, 0, 0);
    return NULL;
}

static void hold_through(void (*handler)(int), int byte) {
    assert(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = handler, .sa_flags = SA_NODEFER}, NULL) == 0);
    hold(byte, SYS_kill, getpid(), SIGUSR1);
}

static sigjmp_buf outside;
static volatile pid_t child;
static void overwrite(int number) { hold(number, SYS_getpid, 0, 0); }
static void jump(int number) { siglongjmp(outside, number); }
static void split(int number) { overwrite(number); child = fork(); }
static void nest(int number) { for (int i = 0; i < 1100; i++) hold_through(overwrite, number + i); }

static void abandon_handlers(int number) {
    for (volatile int i = 0; i < 1100; i++) if (!sigsetjmp(outside, 1)) hold_through(jump, number);
}

static int status_of_child(void) {
    int status;
    if (child == 0) _exit(0);
    assert(waitpid(child, &status, 0) == child);
    return status;
}

int main(void) {
    pthread_t threads[3];
    for (uintptr_t i = 0; i < 3; i++) assert(pthread_create(&threads[i], NULL, yield, (void *)i) == 0);
    for (int i = 0; i < 3; i++) assert(pthread_join(threads[i], NULL) == 0);

    hold_through(overwrite, 101);
    hold_through(split, 102);
    assert(status_of_child() == 0);

    // Two signals are delivered at once.
    sigset_t both;
    sigemptyset(&both), sigaddset(&both, SIGUSR1), sigaddset(&both, SIGUSR2);
    sigprocmask(SIG_BLOCK, &both, NULL);
    signal(SIGUSR1, overwrite), signal(SIGUSR2, overwrite), raise(SIGUSR1), raise(SIGUSR2);
    hold(105, SYS_rt_sigsuspend, (long)&(uint64_t){0}, sizeof(uint64_t));
    sigprocmask(SIG_UNBLOCK, &both, NULL);

    abandon_handlers(1);
    hold_through(nest, 103);

    // Beyond the limit of running handlers, the process must not go on with wrong registers.
    if ((child = fork()) == 0) hold_through(abandon_handlers, 104);
    int status = status_of_child();
    assert(status == 0 || WTERMSIG(status) == SIGSEGV);
    puts("ok");
}
