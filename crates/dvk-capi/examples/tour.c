/* Everything that dvk.h has, once, with two attachments of one process: tour SOCKET */
#include <dvk.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { TIMEOUT = 10000 };

/* Each step is to give what is said here. */
#define EXPECT(wanted, step)                                                                       \
    do {                                                                                           \
        long long got = (step);                                                                    \
        if (got != (wanted)) {                                                                     \
            fprintf(stderr, "%s:%d: %s gives %lld: %s\n", __FILE__, __LINE__, #step, got,          \
                    dvk_error());                                                                  \
            exit(1);                                                                               \
        }                                                                                          \
    } while (0)

static void messages(dvk_endpoint *server, dvk_endpoint *client)
{
    dvk_address to, from;
    dvk_message message;

    EXPECT(0, dvk_address_of(server, &to));
    EXPECT(0, dvk_address_of(client, &from));
    EXPECT(0, dvk_post(client, &to, "hello", 5));
    EXPECT(0, dvk_receive(server, NULL, &message, TIMEOUT));
    EXPECT(DVK_POST, message.kind);
    EXPECT(5, message.length);
    EXPECT(0, memcmp(message.data, "hello", 5));
    EXPECT(0, memcmp(&message.source, &from, sizeof from));
    dvk_free(&message);
    dvk_free(&message); /* is nothing the second time */
    EXPECT(DVK_INVALID, dvk_reply(&message, NULL, 0));
    EXPECT(0, dvk_notify(client, &to, 5));
    EXPECT(0, dvk_receive(server, &from, &message, TIMEOUT));
    EXPECT(5, message.bits);
    dvk_free(&message);
    EXPECT(DVK_TIMED_OUT, dvk_receive(server, NULL, &message, 10));
    EXPECT(DVK_TIMED_OUT, dvk_send(client, &to, "x", 1, 10));
    EXPECT(DVK_TIMED_OUT, dvk_call(client, &to, "x", 1, NULL, 0, 10));
}

static void regions(dvk_endpoint *owner, dvk_endpoint *other)
{
    dvk_region *from, *to;
    dvk_region_address source, target;
    dvk_address who;
    char bytes[8] = "";

    EXPECT(0, dvk_share(owner, 4096, &from));
    EXPECT(0, dvk_share(other, 4096, &to));
    EXPECT(0, dvk_region_address_of(from, &source));
    EXPECT(0, dvk_region_address_of(to, &target));
    EXPECT(0, dvk_write(from, 100, "region", 6));
    source.offset = 100;
    EXPECT(DVK_DENIED, dvk_copy(other, &source, &target, 6, TIMEOUT));
    EXPECT(0, dvk_address_of(other, &who));
    EXPECT(0, dvk_grant(from, &who, DVK_READ));
    EXPECT(0, dvk_copy(other, &source, &target, 6, TIMEOUT));
    EXPECT(0, dvk_read(to, 0, bytes, 6));
    EXPECT(0, strcmp(bytes, "region"));
    EXPECT(DVK_INVALID, dvk_read(to, 4095, bytes, 2));
    dvk_unshare(from);
    dvk_unshare(to);
}

static void rights(dvk_dc *one, dvk_endpoint *client)
{
    dvk_endpoint *server;
    dvk_region *theirs, *ours;
    dvk_region_address source, target;
    dvk_address to, who;
    dvk_message message;

    EXPECT(0, dvk_open(one, NULL, &server));
    EXPECT(0, dvk_address_of(server, &to));
    EXPECT(0, dvk_address_of(client, &who));
    EXPECT(0, dvk_share(server, 8, &theirs));
    EXPECT(0, dvk_share(client, 8, &ours));
    EXPECT(0, dvk_region_address_of(theirs, &source));
    EXPECT(0, dvk_region_address_of(ours, &target));
    EXPECT(DVK_INVALID, dvk_permit(server, NULL, NULL, 8));
    EXPECT(0, dvk_permit(server, NULL, NULL, DVK_MAY_NOTHING));
    EXPECT(DVK_DENIED, dvk_send(client, &to, "x", 1, TIMEOUT));
    EXPECT(0, dvk_permit(server, NULL, &who, DVK_MAY_CALL));
    EXPECT(0, dvk_post(client, &to, "x", 1));
    EXPECT(0, dvk_receive(server, NULL, &message, TIMEOUT));
    dvk_free(&message);
    EXPECT(DVK_DENIED, dvk_copy(client, &source, &target, 8, TIMEOUT));
    EXPECT(DVK_DENIED, dvk_permit(client, &to, &who, DVK_MAY_ALL));
    EXPECT(0, dvk_permit(server, NULL, &who, DVK_MAY_COPY));
    EXPECT(0, dvk_copy(client, &source, &target, 8, TIMEOUT));
    EXPECT(DVK_DENIED, dvk_end(client, &to));
    EXPECT(0, dvk_forget(server, NULL, &who));
    EXPECT(DVK_DENIED, dvk_copy(client, &source, &target, 8, TIMEOUT));
    EXPECT(0, dvk_permit(server, NULL, &who, DVK_MAY_MANAGE));
    EXPECT(0, dvk_permit(client, &to, &who, DVK_MAY_MANAGE | DVK_MAY_COPY));
    EXPECT(0, dvk_copy(client, &source, &target, 8, TIMEOUT));
    dvk_unshare(theirs);
    dvk_unshare(ours);
    EXPECT(0, dvk_end(client, &to));
    EXPECT(DVK_CLOSED, dvk_receive(server, NULL, &message, TIMEOUT));
    dvk_close(server);
}

/* The name goes from one to the next, in the order of their coming. */
static void roles(dvk_dc *one, dvk_dc *two)
{
    dvk_endpoint *first, *backup, *replica;
    dvk_address own, found;
    dvk_message message;

    EXPECT(DVK_INVALID, dvk_open_as(one, "office", 3, &first, NULL));
    EXPECT(0, dvk_open_as(one, "office", DVK_PRIMARY, &first, NULL));
    EXPECT(DVK_TAKEN, dvk_open_as(two, "office", DVK_PRIMARY, &backup, NULL));
    EXPECT(0, dvk_open_as(two, "office", DVK_BACKUP, &backup, &found));
    EXPECT(0, dvk_address_of(first, &own));
    EXPECT(0, memcmp(&found, &own, sizeof own));
    EXPECT(0, dvk_open_as(one, "office", DVK_REPLICA, &replica, NULL));
    dvk_close(first);
    EXPECT(0, dvk_receive(backup, NULL, &message, TIMEOUT));
    EXPECT(DVK_PROMOTED, message.kind);
    dvk_free(&message);
    EXPECT(0, dvk_resolve(one, "office", -1, &found));
    EXPECT(0, dvk_address_of(backup, &own));
    EXPECT(0, memcmp(&found, &own, sizeof own));
    dvk_close(backup);
    EXPECT(0, dvk_receive(replica, NULL, &message, TIMEOUT));
    EXPECT(DVK_PROMOTED, message.kind);
    dvk_free(&message);
    dvk_close(replica);
}

struct canceller {
    dvk_endpoint *endpoint;
    dvk_cancellation *cancellation;
    dvk_message call;
};

/* Cancels when it has received a call, whose caller therefore waits. */
static void *cancel(void *argument)
{
    struct canceller *own = argument;

    EXPECT(0, dvk_receive(own->endpoint, NULL, &own->call, TIMEOUT));
    EXPECT(0, dvk_cancel(own->cancellation));
    return NULL;
}

static void cancelling(dvk_dc *one, dvk_dc *two, dvk_endpoint *client)
{
    struct canceller other;
    dvk_endpoint *made;
    dvk_arrivals *arrivals;
    dvk_stream *stream;
    dvk_address to;
    dvk_message message;
    pthread_t thread;

    EXPECT(DVK_INVALID, dvk_cancel(NULL));
    EXPECT(0, dvk_open(one, NULL, &other.endpoint));
    EXPECT(0, dvk_address_of(other.endpoint, &to));
    EXPECT(0, dvk_cancellation_new(&other.cancellation));
    dvk_cover(other.cancellation);
    EXPECT(0, pthread_create(&thread, NULL, cancel, &other));
    EXPECT(DVK_CANCELLED, dvk_call(client, &to, "x", 1, NULL, 0, TIMEOUT));
    EXPECT(0, pthread_join(thread, NULL));
    dvk_free(&other.call);
    dvk_cancellation_free(other.cancellation); /* this thread stays covered */
    EXPECT(DVK_CANCELLED, dvk_send(client, &to, "x", 1, TIMEOUT));
    EXPECT(DVK_CANCELLED, dvk_receive(client, NULL, &message, TIMEOUT));
    EXPECT(DVK_CANCELLED, dvk_stream_connect(two, &to, TIMEOUT, &stream));
    EXPECT(DVK_CANCELLED, dvk_stream_accept(two, client, TIMEOUT, &stream));
    EXPECT(DVK_CANCELLED, dvk_resolve(two, "nobody", TIMEOUT, &to));
    EXPECT(0, dvk_welcome(two, "nothing comes", &arrivals));
    EXPECT(DVK_CANCELLED, dvk_arrive(arrivals, &made, NULL, 0, TIMEOUT));
    dvk_arrivals_free(arrivals);
    EXPECT(0, dvk_open(two, "not cancelled", &made));
    dvk_close(made);
    dvk_cover(NULL);
    EXPECT(DVK_TIMED_OUT, dvk_receive(client, NULL, &message, 10));
    dvk_close(other.endpoint);
}

struct acceptor {
    dvk_dc *dc;
    dvk_endpoint *endpoint;
};

/* Sends back what it reads, to the end. */
static void *echo(void *argument)
{
    struct acceptor *own = argument;
    dvk_stream *stream;
    char bytes[1000];
    int64_t length;

    EXPECT(0, dvk_stream_accept(own->dc, own->endpoint, TIMEOUT, &stream));
    while ((length = dvk_stream_read(stream, bytes, sizeof bytes)) > 0)
        EXPECT(0, dvk_stream_write(stream, bytes, (size_t)length));
    EXPECT(0, length);
    dvk_stream_close(stream);
    return NULL;
}

static void streams(dvk_dc *one, dvk_endpoint *server, dvk_dc *two)
{
    struct acceptor acceptor;
    dvk_cancellation *cancellation;
    dvk_stream *stream;
    dvk_address to;
    pthread_t thread;
    char bytes[8] = "";

    acceptor.dc = one;
    acceptor.endpoint = server;
    EXPECT(0, pthread_create(&thread, NULL, echo, &acceptor));
    EXPECT(0, dvk_address_of(server, &to));
    EXPECT(0, dvk_stream_connect(two, &to, TIMEOUT, &stream));
    /* A read that is cancelled does the stream no harm. */
    EXPECT(0, dvk_cancellation_new(&cancellation));
    EXPECT(0, dvk_cancel(cancellation));
    dvk_cover(cancellation);
    EXPECT(DVK_CANCELLED, dvk_stream_read(stream, bytes, sizeof bytes));
    dvk_cover(NULL);
    dvk_cancellation_free(cancellation);
    /* Nor does one that takes too long. */
    EXPECT(0, dvk_stream_timeout(stream, 10));
    EXPECT(DVK_TIMED_OUT, dvk_stream_read(stream, bytes, sizeof bytes));
    EXPECT(0, dvk_stream_timeout(stream, -1));
    EXPECT(0, dvk_stream_write(stream, "stream", 6));
    EXPECT(0, dvk_stream_end(stream));
    EXPECT(DVK_BROKEN_PIPE, dvk_stream_write(stream, "x", 1));
    EXPECT(6, dvk_stream_read(stream, bytes, sizeof bytes));
    EXPECT(0, strcmp(bytes, "stream"));
    EXPECT(0, dvk_stream_read(stream, bytes, sizeof bytes));
    dvk_stream_close(stream);
    EXPECT(0, pthread_join(thread, NULL));
}

/* A counter of 8 bytes goes from one process to another, its name and what waits with it. */
static void moving(dvk_dc *one, dvk_dc *two, dvk_endpoint *client)
{
    dvk_endpoint *counter, *moved;
    dvk_arrivals *arrivals;
    dvk_address to, own;
    dvk_message message;
    uint64_t count = 7;

    EXPECT(0, dvk_welcome(two, "counter", &arrivals));
    EXPECT(0, dvk_open_movable(one, "counter", &counter));
    EXPECT(0, dvk_address_of(counter, &own));
    EXPECT(0, dvk_address_of(client, &to));
    EXPECT(0, dvk_post(counter, &to, "x", 1));
    EXPECT(0, dvk_receive(client, &own, &message, TIMEOUT));
    dvk_free(&message);
    EXPECT(0, dvk_post(client, &own, "waits", 5));
    EXPECT(DVK_DENIED, dvk_move(counter, own.node, "nothing", NULL, 0, TIMEOUT));
    EXPECT(0, dvk_move(counter, own.node, "counter", &count, sizeof count, -1));
    EXPECT(DVK_CLOSED, dvk_receive(counter, NULL, &message, TIMEOUT));
    dvk_close(counter);
    count = 0;
    EXPECT(DVK_TOO_LARGE, dvk_arrive(arrivals, &moved, &count, 1, TIMEOUT));
    EXPECT(8, dvk_arrive(arrivals, &moved, &count, sizeof count, TIMEOUT));
    EXPECT(7, count);
    EXPECT(0, dvk_resolve(one, "counter", TIMEOUT, &to));
    EXPECT(0, memcmp(&to, &own, sizeof own));
    EXPECT(0, dvk_receive(moved, NULL, &message, TIMEOUT));
    EXPECT(5, message.length);
    dvk_free(&message);
    EXPECT(DVK_TIMED_OUT, dvk_arrive(arrivals, &counter, NULL, 0, 10));
    dvk_close(moved);
    dvk_arrivals_free(arrivals);
}

int main(int argc, char **argv)
{
    dvk_dc *one, *two;
    dvk_endpoint *server, *client, *third;
    dvk_address found, own;

    if (argc != 2)
        return 2;
    EXPECT(DVK_ATTACH, dvk_attach("/nowhere", &one));
    if (strstr(dvk_error(), "/nowhere") == NULL)
        return 3;
    EXPECT(DVK_INVALID, dvk_attach(NULL, &one));
    EXPECT(0, dvk_attach(argv[1], &one));
    EXPECT(0, dvk_attach(argv[1], &two));
    EXPECT(0, dvk_open(one, "server", &server));
    EXPECT(DVK_TAKEN, dvk_open(two, "server", &third));
    EXPECT(0, dvk_open(two, NULL, &client));
    EXPECT(0, dvk_resolve(two, "server", TIMEOUT, &found));
    EXPECT(0, dvk_address_of(server, &own));
    EXPECT(0, memcmp(&found, &own, sizeof own));
    EXPECT(DVK_UNBOUND, dvk_resolve(two, "nobody", 10, &found));
    messages(server, client);
    regions(server, client);
    rights(one, client);
    roles(one, two);
    cancelling(one, two, client);
    streams(one, server, two);
    moving(one, two, client);
    dvk_close(server);
    EXPECT(DVK_GONE, dvk_call(client, &own, "x", 1, NULL, 0, TIMEOUT));
    dvk_close(client);
    dvk_detach(one);
    dvk_detach(two);
    puts("done");
    return 0;
}
