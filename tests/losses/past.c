// Preloaded, this sets the wall clock back by more than the life of a certificate.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>

enum { DAYS = 100 };

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int failed = real(clock, now);
    if (!failed && clock == CLOCK_REALTIME) now->tv_sec -= DAYS * 24 * 3600;
    return failed;
}
