/* Writes in each way that asks for durability or for appending. flags.sh checks the results.
 *
 * flags sync FOLDER LABEL WAY...   overwrites one synced file per way with "<LABEL WAY>"
 * flags append FILE WAY LETTER     appends lines of that letter
 *
 * The way "inherited" and the file "-" use descriptor 3. */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { PAGE = 4096, LINE = 1500, LINES = 100, LARGE = 1 << 20 };
static _Alignas(PAGE) char data[LARGE];
static const char *way;

static int is(const char *name) { return !strcmp(way, name); }

static long must(long result) {
    if (result < 0) err(1, "%s", way);
    return result;
}

static void write_with(int fd, size_t length, int flags) {
    if (!strstr(way, "aio")) {
        struct iovec halves[] = {{data, length / 2}, {data + length / 2, length / 2}};
        if (must(pwritev2(fd, halves, 2, 0, flags)) != (long)length) errx(1, "%s: short write", way);
        return;
    }
    static aio_context_t context;
    if (!context) must(syscall(SYS_io_setup, 1, &context));
    struct iocb block = {.aio_lio_opcode = IOCB_CMD_PWRITE, .aio_fildes = fd, .aio_buf = (size_t)data,
                         .aio_nbytes = length, .aio_rw_flags = flags}, *blocks = &block;
    struct io_event event;
    must(syscall(SYS_io_submit, context, 1, &blocks));
    must(syscall(SYS_io_getevents, context, 1, 1, &event, NULL));
    if (event.res != (long)length) errx(1, "%s: result %lld", way, event.res);
}

/* The file has its blocks already, so no commit of the host's journal writes the new data as a side effect. */
static void overwrite(const char *label) {
    memset(data, 0, PAGE);
    int first = is("inherited") ? 3 : must(open(way, O_RDWR | O_CREAT, 0644));
    must(pwrite(first, data, PAGE, 0));
    must(fsync(first));
    int flags = strstr(way, "O_DSYNC") ? O_DSYNC : strstr(way, "O_SYNC") ? O_SYNC : strstr(way, "direct") ? O_DIRECT : 0;
    int fd = flags ? must(open(way, O_RDWR | flags)) : first;
    if (is("delegated-O_DSYNC"))
        for (int piece = 0; piece < 20; piece++) must(write(first, data, 1));
    snprintf(data, PAGE, "<%s %s>", label, way);
    if (strstr(way, "mapped")) {
        char *page = mmap(NULL, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
        strcpy((char *)must((long)page), data);
        must(is("mapped-msync") ? msync(page, PAGE, MS_SYNC) : syncfs(fd));
    } else if (is("copy-O_SYNC") || is("sendfile-O_SYNC")) {
        /* The source holds the label in two halves, so that it is never found there. */
        int source = must(open(".", O_RDWR | O_TMPFILE, 0644));
        must(pwrite(source, data, 1, PAGE));
        must(pwrite(source, data + 1, PAGE - 1, 0));
        off_t from[] = {PAGE, 0};
        size_t lengths[] = {1, PAGE - 1};
        for (int part = 0; part < 2; part++)
            must(is("copy-O_SYNC") ? copy_file_range(source, &from[part], fd, NULL, lengths[part], 0)
                                   : sendfile(fd, source, &from[part], lengths[part]));
    } else {
        write_with(fd, PAGE, strstr(way, "RWF_SYNC") ? RWF_SYNC : strstr(way, "RWF_DSYNC") || is("inherited") ? RWF_DSYNC : 0);
        if (is("fdatasync")) must(fdatasync(fd));
        if (is("range")) must(sync_file_range(fd, 0, 0, SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER));
    }
}

static void append(const char *path, char letter) {
    int flags = is("O_APPEND") ? O_APPEND : is("direct") ? O_APPEND | O_DIRECT : 0;
    int fd = strcmp(path, "-") ? must(open(path, O_WRONLY | O_CREAT | flags, 0644)) : 3;
    if (is("F_SETFL")) must(fcntl(fd, F_SETFL, O_APPEND));
    if (is("direct")) {
        /* One write that the kernel splits, of numbered lines. */
        for (int line = 0; line < LARGE / 8; line++) {
            snprintf(data + 8 * line, 8, "%07d", line);
            data[8 * line + 7] = '\n';
        }
        return write_with(fd, LARGE, 0);
    }
    memset(data, letter, LINE - 1);
    data[LINE - 1] = '\n';
    for (int line = 0; line < LINES; line++) {
        write_with(fd, LINE, strstr(way, "RWF_APPEND") ? RWF_APPEND : 0);
        usleep(1000);
    }
}

int main(int count, char **words) {
    if (count < 5) errx(2, "see the usage in flags.c");
    way = words[3];
    if (!strcmp(words[1], "append")) return append(words[2], words[4][0]), 0;
    must(chdir(words[2]));
    for (int index = 4; index < count; index++) {
        way = words[index];
        overwrite(words[3]);
    }
}
