/* Does what its input says with everything that dvk.h has: fuzz SOCKET
 *
 * The input is scripts: two bytes of length, then steps of six bytes, of which the first says what is
 * done. Handles, addresses and buffers are chosen by number; some are null, and addresses may be any
 * bytes. Only what the header asks of every caller is kept: pointers are null or good, nothing is used
 * after it was freed. After each script comes a line with the steps and their results. */
#define _POSIX_C_SOURCE 200809L
#include <dvk.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { SOME = 4 }; /* handles of each kind; the last stays null */
enum { STEPS = 41 };

static dvk_endpoint *endpoints[SOME];
static dvk_region *regions[SOME];
static dvk_cancellation *cancellations[SOME];
static dvk_stream *streams[SOME];
static dvk_arrivals *arrivals[SOME];
static dvk_dc *other; /* a second attachment, to which endpoints move */
static dvk_message messages[SOME];
static dvk_address addresses[SOME];
static dvk_region_address places[SOME];
static char buffer[1 << 16];

static void reset(void)
{
    int i;

    dvk_cover(NULL);
    for (i = 0; i < SOME; i++) {
        dvk_cancellation_free(cancellations[i]);
        cancellations[i] = NULL;
        dvk_free(&messages[i]);
        dvk_unshare(regions[i]);
        regions[i] = NULL;
        dvk_stream_close(streams[i]);
        streams[i] = NULL;
        dvk_arrivals_free(arrivals[i]);
        arrivals[i] = NULL;
    }
    for (i = 0; i < SOME; i++) {
        dvk_close(endpoints[i]);
        endpoints[i] = NULL;
    }
    memset(addresses, 0, sizeof addresses);
    memset(places, 0, sizeof places);
}

static void *accept_one(void *listener)
{
    dvk_stream_accept(other, listener, 1000, &streams[1]);
    return NULL;
}

/* Makes the first two streams the ends of one. */
static int join(dvk_dc *dc)
{
    dvk_endpoint *listener;
    dvk_address address;
    pthread_t thread;
    int result;

    if (streams[0] != NULL || streams[1] != NULL || dvk_open(other, NULL, &listener) < 0)
        return 0;
    dvk_address_of(listener, &address);
    if ((result = pthread_create(&thread, NULL, accept_one, listener)) == 0) {
        result = dvk_stream_connect(dc, &address, 1000, &streams[0]);
        pthread_join(thread, NULL);
    }
    dvk_close(listener);
    dvk_stream_timeout(streams[0], 1);
    dvk_stream_timeout(streams[1], 1);
    return result;
}

/* Attaches to something that says these bytes instead of a welcome. */
static int attach_to(const unsigned char *bytes, size_t length)
{
    dvk_dc *dc = NULL;
    int ends[2], result;

    if (socketpair(AF_UNIX, SOCK_STREAM, 0, ends) < 0 || write(ends[0], bytes, length) < 0)
        return 0;
    close(ends[0]);
    result = dvk_attach_fd(ends[1], &dc);
    dvk_detach(dc);
    return result;
}

static long long step(dvk_dc *dc, const unsigned char *s)
{
    int a = s[1] % SOME, b = s[2] % SOME, c = s[3] % SOME;
    dvk_endpoint *endpoint = endpoints[a];
    dvk_address *to = b == SOME - 1 ? NULL : &addresses[b];
    dvk_address *who = c == SOME - 1 ? NULL : &addresses[c];
    size_t length = (size_t)(s[4] | s[5] << 8);
    const char *data = c == SOME - 1 ? NULL : buffer;
    const char *kind = s[3] > 250 ? NULL : s[3] > 240 ? "\xff" : "kind";
    dvk_endpoint **place = endpoint != NULL || a == SOME - 1 ? NULL : &endpoints[a];

    switch (s[0] % STEPS) {
    case 0:
    case 1:
        if (endpoint != NULL || a == SOME - 1)
            return dvk_open(dc, NULL, NULL);
        return dvk_open(dc, s[0] % STEPS ? NULL : "\xc3\x28" + b % 3, &endpoints[a]);
    case 2:
        return dvk_address_of(endpoint, to);
    case 3:
        memcpy((char *)&addresses[b] + s[3] % (sizeof *addresses - 1), s + 4, 2);
        return 0;
    case 4:
        return dvk_post(endpoint, to, data, length);
    case 5:
        return dvk_notify(endpoint, to, length);
    case 6:
        return dvk_send(endpoint, to, data, length, 1);
    case 7:
        return dvk_call(endpoint, to, data, length, b ? buffer : NULL, s[5], 1);
    case 8:
        dvk_free(&messages[c]);
        return dvk_receive(endpoint, s[4] & 1 ? to : NULL, &messages[c], s[5] % 2);
    case 9:
        return dvk_reply(&messages[b], data, length);
    case 10:
        if (regions[b] != NULL || b == SOME - 1)
            return dvk_share(endpoint, length, NULL);
        return dvk_share(endpoint, length, &regions[b]);
    case 11:
        return dvk_region_address_of(regions[b], &places[c]);
    case 12:
        return dvk_grant(regions[c], to, s[4] % 5);
    case 13:
        return dvk_read(regions[b], s[1] * 100, c ? buffer : NULL, length);
    case 14:
        return dvk_write(regions[b], s[1] * 100, data, length);
    case 15:
        places[b].offset = s[4] & 1 ? UINT64_MAX - s[5] : s[5];
        return dvk_copy(endpoint, &places[b], c ? &places[c] : NULL, length, 1000);
    case 16:
        dvk_unshare(regions[b]);
        regions[b] = NULL;
        return 0;
    case 17:
        dvk_close(endpoint);
        endpoints[a] = NULL;
        return 0;
    case 18:
        return dvk_resolve(dc, c ? "nobody" : NULL, 0, to);
    case 19:
        return dvk_stream_connect(dc, to, 1, NULL);
    case 20:
        return dvk_permit(endpoint, to, who, s[4] % 9);
    case 21:
        return dvk_forget(endpoint, to, who);
    case 22:
        return dvk_end(endpoint, to);
    case 23:
        return dvk_open_as(dc, data ? &"name"[c * 2] : NULL, s[4] % 4, place, to);
    case 24:
        if (cancellations[b] != NULL || b == SOME - 1)
            return dvk_cancellation_new(NULL);
        return dvk_cancellation_new(&cancellations[b]);
    case 25:
        dvk_cover(cancellations[b]);
        return 0;
    case 26:
        return dvk_cancel(cancellations[b]);
    case 27:
        dvk_cancellation_free(cancellations[b]);
        cancellations[b] = NULL;
        return 0;
    case 28:
        return join(dc);
    case 29:
        return dvk_stream_accept(b ? dc : NULL, endpoint, 1, NULL);
    case 30:
        return dvk_stream_read(streams[a], c == SOME - 1 ? NULL : buffer, length);
    case 31:
        return dvk_stream_write(streams[a], data, length);
    case 32:
        return dvk_stream_timeout(streams[a], b);
    case 33:
        return dvk_stream_end(streams[a]);
    case 34:
        dvk_stream_close(streams[a]);
        streams[a] = NULL;
        return 0;
    case 35:
        return dvk_open_movable(dc, b ? &"moves"[b * 2 - 1] : NULL, place);
    case 36:
        return dvk_move(endpoint, (uint16_t)b, kind, data, length, 50);
    case 37:
        return dvk_welcome(other, kind, arrivals[b] != NULL || b == SOME - 1 ? NULL : &arrivals[b]);
    case 38:
        return dvk_arrive(arrivals[b], place, c == SOME - 1 ? NULL : buffer, length, 5);
    case 39:
        dvk_arrivals_free(arrivals[b]);
        arrivals[b] = NULL;
        return 0;
    default: {
        unsigned char welcome[64] = {0};

        memcpy(welcome, s + 2, 4);
        return s[1] > sizeof welcome ? dvk_attach_fd(-s[1], NULL) : attach_to(welcome, s[1]);
    }
    }
}

int main(int argc, char **argv)
{
    unsigned char script[1 << 11], size[2];
    dvk_dc *dc;
    size_t length, at;

    if (argc != 2 || dvk_attach(argv[1], &dc) < 0 || dvk_attach(argv[1], &other) < 0) {
        fprintf(stderr, "fuzz: %s\n", dvk_error());
        return 2;
    }
    while (fread(size, 1, 2, stdin) == 2) {
        length = size[0] | (size_t)size[1] << 8;
        if (length > sizeof script || fread(script, 1, length, stdin) != length)
            return 3;
        for (at = 0; at + 6 <= length && at < 40 * 6; at += 6) {
            long long result = step(dc, script + at);
            printf("%d:%lld ", script[at] % STEPS, result > 0 ? 1 : result);
        }
        reset();
        puts("");
        fflush(stdout);
    }
    dvk_detach(other);
    dvk_detach(dc);
    return 0;
}
