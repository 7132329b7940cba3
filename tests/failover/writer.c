// The container of mixed.sh. It carries out the file operations that ledger.py sends, and answers when they are durable.
// Usage: writer ADDRESS PORT
// A request is the line "VERB FOLDER NAME OFFSET TEXT". The answer is the line "ERRNO LENGTH" and LENGTH bytes.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

// The ledger never pauses this long, so its connection has died, as after a move to another host.
enum { SILENCE_MS = 5000 };
static char content[1 << 20];
static size_t length;

static bool close_with(int file, bool succeeded) {
    int error = errno;
    close(file);
    errno = error;
    return succeeded;
}

static bool write_durably(int folder, const char *name, int flags, off_t offset, const char *text) {
    int file = openat(folder, name, O_WRONLY | flags, 0644);
    if (file < 0) return false;
    ssize_t size = strlen(text);
    errno = ENOSPC; // A short write sets no error.
    if (flags & O_APPEND) return close_with(file, write(file, text, size) == size && fsync(file) == 0);
    return close_with(file, pwrite(file, text, size, offset) == size && (flags & O_CREAT ? fsync : fdatasync)(file) == 0);
}

static bool read_whole(int folder, const char *name) {
    int file = openat(folder, name, O_RDONLY);
    if (file < 0) return false;
    ssize_t count;
    while ((count = read(file, content + length, sizeof content - length)) > 0) length += count;
    return close_with(file, count == 0);
}

static bool perform(const char *verb, int folder, const char *name, off_t offset, const char *text) {
    if (!strcmp(verb, "read")) return read_whole(folder, name);
    if (!strcmp(verb, "append")) return write_durably(folder, name, O_APPEND, 0, text);
    if (!strcmp(verb, "overwrite")) return write_durably(folder, name, 0, offset, text);
    if (!strcmp(verb, "create")) return write_durably(folder, name, O_CREAT | O_EXCL, 0, text) && fsync(folder) == 0;
    if (!strcmp(verb, "delete")) return unlinkat(folder, name, 0) == 0 && fsync(folder) == 0;
    if (!strcmp(verb, "replace"))
        return write_durably(folder, "draft", O_CREAT | O_TRUNC, 0, text) && renameat(folder, "draft", folder, name) == 0 &&
               fsync(folder) == 0;
    abort();
}

static bool answer_request(int ledger) {
    char line[256] = "", verb[32], path[32], name[32], text[32];
    long offset;
    for (size_t used = 0; !strchr(line, '\n');) {
        if (poll(&(struct pollfd){.fd = ledger, .events = POLLIN}, 1, SILENCE_MS) != 1) return false;
        ssize_t count = read(ledger, line + used, sizeof line - 1 - used);
        if (count <= 0) return false;
        used += count;
    }
    if (sscanf(line, "%31s %31s %31s %ld %31s", verb, path, name, &offset, text) != 5) abort();
    length = 0;
    int folder = open(path, O_RDONLY | O_DIRECTORY);
    int error = folder >= 0 && close_with(folder, perform(verb, folder, name, offset, text)) ? 0 : errno;
    return dprintf(ledger, "%d %zu\n", error, length) > 0 && (!length || write(ledger, content, length) == (ssize_t)length);
}

int main(int count, char **arguments) {
    if (count != 3) return 2;
    struct sockaddr_in address = {AF_INET, htons(atoi(arguments[2])), {inet_addr(arguments[1])}, {0}};
    signal(SIGPIPE, SIG_IGN);
    signal(SIGTERM, _exit);
    for (;; usleep(200000)) {
        int ledger = socket(AF_INET, SOCK_STREAM, 0);
        if (connect(ledger, (struct sockaddr *)&address, sizeof address) == 0)
            while (answer_request(ledger)) {}
        close(ledger);
    }
}
