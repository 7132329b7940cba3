/* libdvk: endpoints and messages that do not care where they are. See dvk(3).
 *
 * Functions that return int give 0, those that return int64_t a length; both a negative number of
 * enum dvk_status when something went wrong, and dvk_error() its text. Timeouts are milliseconds, a
 * negative one is for ever. Handles may be used by several threads at once. */
#ifndef DVK_H
#define DVK_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

enum dvk_status {
    DVK_INVALID = -1,     /* an argument is wrong */
    DVK_ATTACH = -2,      /* there is no daemon, or it does not take one more process */
    DVK_TIMED_OUT = -3,
    DVK_GONE = -4,        /* the endpoint, its process or its node is gone */
    DVK_BUSY = -5,        /* too much waits there; try again later */
    DVK_DENIED = -6,
    DVK_DROPPED = -7,     /* the server gave the request up without an answer */
    DVK_TOO_LARGE = -8,
    DVK_CLOSED = -9,      /* the own endpoint or the daemon ended */
    DVK_TAKEN = -10,      /* another endpoint has the name */
    DVK_UNBOUND = -11,    /* nobody bound the name in time */
    DVK_BROKEN_PIPE = -12, /* the other end of the stream reads no more */
    DVK_OTHER = -13,
    DVK_BUG = -14,
    DVK_CANCELLED = -15,  /* see dvk_cover */
    DVK_NOT_FOUND = -16,  /* no such key, or the election has no candidate */
    DVK_CONFLICT = -17,   /* the key is at another revision */
    DVK_QUOTA = -18,
    DVK_EXPIRED = -19,    /* the lease has ended */
    DVK_COMPACTED = -20,  /* a watch or a group member fell too far behind */
    DVK_UNAVAILABLE = -21 /* no majority answered; a write may still take effect */
};

typedef struct dvk_dc dvk_dc;             /* the container that this process is attached to */
typedef struct dvk_endpoint dvk_endpoint;
typedef struct dvk_region dvk_region;     /* memory that others may copy from and to */
typedef struct dvk_arrivals dvk_arrivals; /* takes endpoints that move to this process */
typedef struct dvk_stream dvk_stream;     /* bytes in order, both ways */
typedef struct dvk_cancellation dvk_cancellation; /* ends the waits of threads */

/* Where an endpoint is. Plain data: it may be sent, stored and compared with memcmp. */
typedef struct dvk_address {
    uint64_t dc, incarnation, number;
    uint16_t node, reserved[3];
} dvk_address;

/* DVK_PROMOTED: the endpoint stood by for a name, and has it now. Only the registry can say so. */
enum dvk_kind { DVK_POST = 0, DVK_CALL = 1, DVK_SEND = 2, DVK_NOTIFY = 3, DVK_PROMOTED = 4 };

/* A received message. data is valid until dvk_reply or dvk_free. */
typedef struct dvk_message {
    dvk_address source; /* who sent it; nobody can forge it */
    uint32_t kind, reserved;
    uint64_t bits;      /* of a notification */
    const void *data;
    size_t length;
    void *owner;        /* the library's */
} dvk_message;

/* A byte of a region; offset may be changed. */
typedef struct dvk_region_address {
    dvk_address endpoint;
    uint64_t region, offset;
} dvk_region_address;

/* Text of this thread's last error; valid until its next one. */
const char *dvk_error(void);

/* Inside a container the path is "/dev/dvk". */
int dvk_attach(const char *path, dvk_dc **dc);
int dvk_attach_fd(int connection, dvk_dc **dc); /* the descriptor is the library's from now on */
void dvk_detach(dvk_dc *dc);                    /* after everything that was made with it */

int dvk_open(const dvk_dc *dc, const char *name, dvk_endpoint **endpoint); /* name may be NULL */
void dvk_close(dvk_endpoint *endpoint);
int dvk_address_of(const dvk_endpoint *endpoint, dvk_address *address);
int dvk_resolve(const dvk_dc *dc, const char *name, int64_t timeout, dvk_address *address);

/* A backup has the name when all before it are gone; a replica too, and those on its own node find it at
 * once. holder, which may be NULL: who has the name now. */
enum dvk_role { DVK_PRIMARY = 0, DVK_BACKUP = 1, DVK_REPLICA = 2 };
int dvk_open_as(const dvk_dc *dc, const char *name, uint32_t role, dvk_endpoint **endpoint,
                dvk_address *holder);

/* At first everybody in the container may call an endpoint, and nothing else. */
enum dvk_rights {
    DVK_MAY_NOTHING = 0,
    DVK_MAY_CALL = 1,   /* post, send, call, notify */
    DVK_MAY_COPY = 2,   /* from and to all its regions */
    DVK_MAY_MANAGE = 4, /* the three functions below */
    DVK_MAY_ALL = 7
};
/* of: an endpoint that this one may manage, or NULL for itself. who: NULL for all that are not named. */
int dvk_permit(const dvk_endpoint *endpoint, const dvk_address *of, const dvk_address *who,
               uint32_t rights);
int dvk_forget(const dvk_endpoint *endpoint, const dvk_address *of, const dvk_address *who);
/* Its owner's dvk_close is still needed. */
int dvk_end(const dvk_endpoint *endpoint, const dvk_address *of);

/* After dvk_cancel, the threads that are covered wait no more: they get DVK_CANCELLED. Ending and
 * closing a stream are not cancelled. */
int dvk_cancellation_new(dvk_cancellation **cancellation);
void dvk_cover(const dvk_cancellation *cancellation); /* this thread, from now on; NULL: by none */
int dvk_cancel(const dvk_cancellation *cancellation); /* for good; not from a signal handler */
void dvk_cancellation_free(dvk_cancellation *cancellation);

int dvk_post(const dvk_endpoint *endpoint, const dvk_address *to, const void *data, size_t length);
int dvk_send(const dvk_endpoint *endpoint, const dvk_address *to, const void *data, size_t length,
             int64_t timeout);
int dvk_notify(const dvk_endpoint *endpoint, const dvk_address *to, uint64_t bits);
/* The answer's whole length; at most capacity bytes of it are written. */
int64_t dvk_call(const dvk_endpoint *endpoint, const dvk_address *to, const void *data,
                 size_t length, void *answer, size_t capacity, int64_t timeout);

/* from: whose message, or NULL for anybody's. Each message is to be answered or freed. */
int dvk_receive(const dvk_endpoint *endpoint, const dvk_address *from, dvk_message *message,
                int64_t timeout);
int dvk_reply(dvk_message *message, const void *data, size_t length);
void dvk_free(dvk_message *message);

/* DVK_MAPPED: both, and to have the memory itself, which makes copies within a node three times as fast
 * and cannot be taken back while the region is shared. */
enum dvk_access { DVK_NONE = 0, DVK_READ = 1, DVK_WRITE = 2, DVK_BOTH = 3, DVK_MAPPED = 7 };
int dvk_share(const dvk_endpoint *endpoint, size_t length, dvk_region **region);
void dvk_unshare(dvk_region *region);
int dvk_region_address_of(const dvk_region *region, dvk_region_address *address);
int dvk_grant(const dvk_region *region, const dvk_address *to, uint32_t access);
int dvk_read(const dvk_region *region, size_t at, void *data, size_t length);
int dvk_write(const dvk_region *region, size_t at, const void *data, size_t length);
int dvk_copy(const dvk_endpoint *endpoint, const dvk_region_address *from,
             const dvk_region_address *to, size_t length, int64_t timeout);

/* An endpoint that can move to another process. It has no regions, and copies nothing. */
int dvk_open_movable(const dvk_dc *dc, const char *name, dvk_endpoint **endpoint);
/* To a process on a node that takes the kind, or to another one on this node. Whoever receives calls it,
 * with all calls answered; afterwards the endpoint is closed here. */
int dvk_move(const dvk_endpoint *endpoint, uint16_t node, const char *kind, const void *state,
             size_t length, int64_t timeout);
int dvk_welcome(const dvk_dc *dc, const char *kind, dvk_arrivals **arrivals);
/* The length of the state. DVK_TOO_LARGE if it does not fit: then the endpoint is given again. */
int64_t dvk_arrive(const dvk_arrivals *arrivals, dvk_endpoint **endpoint, void *state,
                   size_t capacity, int64_t timeout);
void dvk_arrivals_free(dvk_arrivals *arrivals);

int dvk_stream_connect(const dvk_dc *dc, const dvk_address *to, int64_t timeout,
                       dvk_stream **stream);
int dvk_stream_accept(const dvk_dc *dc, const dvk_endpoint *endpoint, int64_t timeout,
                      dvk_stream **stream);
int64_t dvk_stream_read(const dvk_stream *stream, void *data, size_t length); /* 0: the end */
int dvk_stream_write(const dvk_stream *stream, const void *data, size_t length); /* all of it */
int dvk_stream_timeout(const dvk_stream *stream, int64_t timeout); /* of reads and writes */
int dvk_stream_end(const dvk_stream *stream); /* half-close: no more is written */
void dvk_stream_close(dvk_stream *stream);

/* Coordination: the container's keys, leases, locks, elections and groups, kept by consensus.
 * A ttl is in milliseconds, from 1 second to 24 hours. */
typedef struct dvk_kv dvk_kv;
typedef struct dvk_lease dvk_lease;
typedef struct dvk_watch dvk_watch;
typedef struct dvk_lock dvk_lock;
typedef struct dvk_group dvk_group;

enum dvk_item_kind { DVK_VALUE = 0, DVK_DELETED = 1, DVK_VIEW = 2, DVK_MULTICAST = 3 };

/* A key, a change or a delivery. Its pointers are valid until dvk_item_free. */
typedef struct dvk_item {
    uint32_t kind, reserved;
    uint64_t revision;       /* from dvk_leader: the leader's fencing token */
    uint64_t sender;         /* of a multicast */
    const char *key;
    const void *data;        /* followed by a NUL, which length does not count */
    size_t length;
    const uint64_t *members; /* of a view, oldest first */
    size_t member_count;
    void *owner;             /* the library's */
} dvk_item;
void dvk_item_free(dvk_item *item);

#define DVK_ANY_REVISION (-1)
int dvk_kv_open(const dvk_dc *dc, dvk_kv **kv);
void dvk_kv_close(dvk_kv *kv);
int dvk_kv_get(const dvk_kv *kv, const char *key, dvk_item *item);
/* Returns the new revision. if_revision 0 requires that the key is absent. lease may be NULL. */
int64_t dvk_kv_put(const dvk_kv *kv, const char *key, const void *data, size_t length,
                   int64_t if_revision, const dvk_lease *lease);
int dvk_kv_delete(const dvk_kv *kv, const char *key, int64_t if_revision);
/* Calls visit, which may be NULL, for each key; the item is valid during that call. Returns the
 * revision from which to watch for later changes. */
int64_t dvk_kv_list(const dvk_kv *kv, const char *prefix,
                    void (*visit)(const dvk_item *item, void *context), void *context);

int dvk_watch_open(const dvk_kv *kv, const char *prefix, uint64_t after, dvk_watch **watch);
int dvk_watch_next(const dvk_watch *watch, dvk_item *item, int64_t timeout);
void dvk_watch_close(dvk_watch *watch);

int dvk_lease_grant(const dvk_kv *kv, int64_t ttl, dvk_lease **lease); /* renewed by a thread */
int64_t dvk_lease_remaining(const dvk_lease *lease); /* milliseconds; at 0 it may have expired */
void dvk_lease_revoke(dvk_lease *lease);             /* deletes its keys */

/* Both return the fencing token. */
int64_t dvk_lock_acquire(const dvk_kv *kv, const char *name, int64_t ttl, int64_t timeout,
                         dvk_lock **lock);
int64_t dvk_campaign(const dvk_kv *kv, const char *name, const void *data, size_t length,
                     int64_t ttl, int64_t timeout, dvk_lock **lock);
int dvk_leader(const dvk_kv *kv, const char *name, dvk_item *item);
int64_t dvk_lock_remaining(const dvk_lock *lock); /* milliseconds; at 0 another may hold it */
void dvk_lock_release(dvk_lock *lock);

/* Returns this member's id. */
int64_t dvk_group_join(const dvk_kv *kv, const char *name, int64_t ttl, dvk_group **group);
/* Returns the message's revision, which is its position in the total order. */
int64_t dvk_group_multicast(const dvk_group *group, const void *data, size_t length);
int dvk_group_receive(const dvk_group *group, dvk_item *item, int64_t timeout);
void dvk_group_leave(dvk_group *group);

#ifdef __cplusplus
}
#endif
#endif
