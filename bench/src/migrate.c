/* The programs of the migration benchmark.
   work MB: writes 1,000 random pages a second. SIGUSR1 ends it, and the file `stall` gets its
   longest pause in milliseconds.
   receive MB, send MB: copy as much memory over plain TCP to 10.77.0.2. */
#include <arpa/inet.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static volatile sig_atomic_t stopped;

static void stop(int signal) { stopped = signal; }

static double milliseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

static int report(const char *name, double value) {
    FILE *file = fopen(name, "w");
    return !file || fprintf(file, "%.10g\n", value) < 0 || fclose(file);
}

static int work(char *memory, size_t size) {
    closefrom(3);
    signal(SIGUSR1, stop);
    if (report("pid", getpid())) return 1;
    double start = milliseconds(), last = start, longest = 0;
    for (long writes = 0; !stopped; usleep(500)) {
        double now = milliseconds();
        if (now - last > longest) longest = now - last;
        for (last = now; writes < now - start; writes++) memory[random() % (size >> 12) << 12]++;
    }
    return report("stall", longest);
}

static int copy(char *memory, size_t size, int sends) {
    struct sockaddr_in address = {AF_INET, htons(7000), {inet_addr("10.77.0.2")}, {0}};
    struct sockaddr *at = (struct sockaddr *)&address;
    int link = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(link, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    if (sends ? connect(link, at, sizeof address)
              : bind(link, at, sizeof address) || listen(link, 1) || report("pid", getpid()) ||
                    (link = accept(link, NULL, NULL)) < 0)
        return 1;
    double start = milliseconds();
    for (ssize_t count; size > 0; memory += count, size -= count)
        if ((count = sends ? write(link, memory, size) : read(link, memory, size)) <= 0) return 1;
    if (!sends) return write(link, "", 1) != 1;
    return read(link, &(char){0}, 1) != 1 || printf("%.3f\n", milliseconds() - start) < 0;
}

int main(int argc, char **argv) {
    if (argc < 3) return 2;
    size_t size = strtoul(argv[2], NULL, 10) << 20;
    char *memory = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) return 1;
    if (strcmp(argv[1], "receive")) memset(memory, 1, size);
    return strcmp(argv[1], "work") ? copy(memory, size, !strcmp(argv[1], "send")) : work(memory, size);
}
