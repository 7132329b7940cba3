/* The only program of the recorded image. It has no C library, so that the fixture stays small.
 * box put FILE TEXT    writes and syncs a file
 * box cat FILE         prints a file
 * box count WORD       prints the word, and then a rising number five times a second */

static long call(long number, long a, long b, long c)
{
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c) : "rcx", "r11", "memory");
    return number;
}

enum { READ, WRITE, OPEN, NANOSLEEP = 35, EXIT = 60, FSYNC = 74, CREAT = 85 };

static long write_line(long file, const char *text)
{
    char line[256];
    long length = 0;
    for (; text[length] && length < 255; length++) line[length] = text[length];
    line[length++] = '\n';
    return call(WRITE, file, (long)line, length);
}

__attribute__((used)) static void run(char **stack)
{
    char **argv = stack + 1, buffer[256];
    if (argv[1][0] == 'p') {
        long file = call(CREAT, (long)argv[2], 0640, 0);
        call(EXIT, write_line(file, argv[3]) < 0 || call(FSYNC, file, 0, 0), 0, 0);
    }
    if (argv[1][1] == 'a') {
        long length = call(READ, call(OPEN, (long)argv[2], 0, 0), (long)buffer, sizeof buffer);
        call(EXIT, length < 0 || call(WRITE, 1, (long)buffer, length) != length, 0, 0);
    }
    write_line(1, argv[2]);
    for (long count = 1;; count++) {
        long pause[2] = {0, 200000000};
        char *digit = buffer + 20;
        *digit = 0;
        for (long rest = count; rest; rest /= 10) *--digit = '0' + rest % 10;
        write_line(1, digit);
        call(NANOSLEEP, (long)pause, 0, 0);
    }
}

__asm__(".globl _start\n_start: mov %rsp, %rdi\ncall run");
