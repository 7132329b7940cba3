/* What can happen to a server, and what its clients see of it.  Usage: mishaps SOCKET */
#define _DEFAULT_SOURCE
#include <dvk.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#define LONG 30000
#define CHECK(so) ((so) ? (void)0 : (fprintf(stderr, "line %d: %s\n", __LINE__, dvk_error()), kill(0, SIGKILL), abort()))

static const char *socket_path;
/* Ends when this program does. */
static int lifeline[2];

static void nothing(void) {}

static void leave_a_child(void) {
    char byte;
    if (fork() == 0) _exit((int)read(lifeline[0], &byte, 1));
}

static void use_up_descriptors(void) {
    struct rlimit few = {64, 64};
    CHECK(setrlimit(RLIMIT_NOFILE, &few) == 0);
    while (dup(2) >= 0) {}
}

static pid_t serve(void (*first)(void)) {
    dvk_dc *dc;
    dvk_endpoint *own;
    dvk_message message;
    int ready[2];
    char byte;
    CHECK(pipe(ready) == 0);
    pid_t server = fork();
    if (server != 0) {
        CHECK(read(ready[0], &byte, 1) == 1);
        return server;
    }
    close(lifeline[1]);
    CHECK(dvk_attach(socket_path, &dc) == 0 && dvk_open(dc, "server", &own) == 0);
    first();
    CHECK(write(ready[1], "", 1) == 1);
    while (dvk_receive(own, NULL, &message, -1) == 0) dvk_reply(&message, "", 1);
    _exit(1);
}

/* As a new client. */
static long call(int milliseconds) {
    dvk_dc *dc;
    dvk_endpoint *own;
    dvk_address server;
    char byte;
    CHECK(dvk_attach(socket_path, &dc) == 0 && dvk_open(dc, NULL, &own) == 0);
    long result = dvk_resolve(dc, "server", 1000, &server);
    if (result == 0) result = dvk_call(own, &server, "", 1, &byte, 1, milliseconds);
    dvk_close(own);
    dvk_detach(dc);
    return result;
}

static void answers_and_ends(pid_t server) {
    CHECK(call(LONG) == 1);
    kill(server, SIGKILL);
    waitpid(server, NULL, 0);
    long result = call(LONG);
    CHECK(result == DVK_GONE || result == DVK_UNBOUND);
}

int main(int count, char **arguments) {
    if (count != 2 || setpgid(0, 0) != 0 || pipe(lifeline) != 0) return 2;
    socket_path = arguments[1];
    answers_and_ends(serve(leave_a_child));
    answers_and_ends(serve(use_up_descriptors));
    pid_t stopped = serve(nothing);
    kill(stopped, SIGSTOP);
    waitpid(stopped, NULL, WUNTRACED);
    for (int client = 0; client < 400; client++) CHECK(call(2) == DVK_TIMED_OUT);
    kill(stopped, SIGCONT);
    answers_and_ends(stopped);
    puts("done");
}
