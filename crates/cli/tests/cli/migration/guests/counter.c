/* Usage: counter MEGABYTES. Counts at a fixed address, where a test can watch it from outside,
   and appends every tenth count to the file `log`, until the file `stop` appears. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <unistd.h>

int main(int argc, char **argv) {
    size_t size = strtoul(argv[argc - 1], NULL, 10) << 20;
    char *memory = mmap((void *)0x100000000000, size, PROT_READ | PROT_WRITE,
                        MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE, -1, 0);
    volatile unsigned long *count = (unsigned long *)memory;
    int log = open("log", O_WRONLY | O_CREAT | O_TRUNC | O_APPEND, 0644);
    int pid = open("pid", O_WRONLY | O_CREAT, 0644);
    if (memory == MAP_FAILED || log < 0 || pid < 0) return 1;
    memset(memory + sizeof *count, 1, size - sizeof *count);
    prctl(PR_SET_NAME, getenv("NAME"));
    dprintf(pid, "%d\n", getpid());
    close(pid);
    for (;; usleep(500)) {
        if (++*count % 10) continue;
        if (dprintf(log, "%lu\n", *count / 10) < 0) return 2;
        if (access("stop", F_OK) == 0) return 0;
    }
}
