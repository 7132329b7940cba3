/* A tour of the coordination services. Run it in a container.
 * With a key as its argument, it instead increments that key by compare-and-swap and prints the result. */
#include <dvk.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CHECK(condition) \
    ((condition) ? (void)0 : (fprintf(stderr, "line %d: %s\n", __LINE__, dvk_error()), exit(1)))
enum { TTL = 30000, FOR_EVER = -1 };

static dvk_kv *kv;
static dvk_item item;

/* Checks and frees the item. */
static int item_is(uint32_t kind, const char *data) {
    int same = item.kind == kind && item.length == strlen(data) && !strcmp(item.data, data);
    dvk_item_free(&item);
    return same;
}

static void count(const dvk_item *found, void *total) { *(size_t *)total += found->length; }

static long increment(const char *key) {
    for (;;) {
        int status = dvk_kv_get(kv, key, &item);
        CHECK(status == 0 || status == DVK_NOT_FOUND);
        long next = status ? 1 : atol(item.data) + 1;
        int64_t revision = status ? 0 : (int64_t)item.revision;
        dvk_item_free(&item);
        char text[24];
        revision = dvk_kv_put(kv, key, text, sprintf(text, "%ld", next), revision, NULL);
        if (revision > 0) return next;
        CHECK(revision == DVK_CONFLICT);
    }
}

static void keys(void) {
    int64_t first = dvk_kv_put(kv, "app/a", "one", 3, 0, NULL);
    CHECK(first > 0 && dvk_kv_put(kv, "app/a", "two", 3, 0, NULL) == DVK_CONFLICT);
    CHECK(!dvk_kv_get(kv, "app/a", &item) && item_is(DVK_VALUE, "one"));
    size_t total = 0;
    int64_t revision = dvk_kv_list(kv, "", count, &total);
    CHECK(revision >= first && total == 3);

    dvk_watch *watch;
    dvk_lease *lease;
    CHECK(!dvk_watch_open(kv, "app/", revision, &watch));
    CHECK(dvk_watch_next(watch, &item, 0) == DVK_TIMED_OUT);
    CHECK(!dvk_lease_grant(kv, TTL, &lease) && dvk_lease_remaining(lease) > 0);
    CHECK(dvk_kv_put(kv, "app/a", "two", 3, first, lease) > first);
    CHECK(dvk_kv_delete(kv, "app/a", first) == DVK_CONFLICT);
    dvk_lease_revoke(lease);
    CHECK(!dvk_watch_next(watch, &item, FOR_EVER) && item_is(DVK_VALUE, "two"));
    CHECK(!dvk_watch_next(watch, &item, FOR_EVER) && !strcmp(item.key, "app/a") && item_is(DVK_DELETED, ""));
    CHECK(dvk_kv_delete(kv, "app/a", DVK_ANY_REVISION) == DVK_NOT_FOUND);
    dvk_watch_close(watch);
}

static void locks(void) {
    dvk_lock *lock, *other;
    int64_t token = dvk_lock_acquire(kv, "job/part", TTL, FOR_EVER, &lock);
    CHECK(token > 0 && dvk_lock_remaining(lock) > 0);
    CHECK(dvk_lock_acquire(kv, "job/part", TTL, 10, &other) == DVK_TIMED_OUT);
    CHECK(dvk_lock_acquire(kv, "job", TTL, 0, &other) > 0);
    dvk_lock_release(other);
    dvk_lock_release(lock);
    CHECK(dvk_lock_acquire(kv, "job/part", TTL, 0, &lock) > token);
    dvk_lock_release(lock);

    token = dvk_campaign(kv, "primary", "a", 1, TTL, FOR_EVER, &lock);
    CHECK(dvk_campaign(kv, "primary", "b", 1, TTL, 0, &other) == DVK_TIMED_OUT);
    CHECK(!dvk_leader(kv, "primary", &item) && (int64_t)item.revision == token && item_is(DVK_VALUE, "a"));
    dvk_lock_release(lock);
    CHECK(dvk_leader(kv, "primary", &item) == DVK_NOT_FOUND);
}

static void groups(void) {
    dvk_group *a, *b;
    int64_t first = dvk_group_join(kv, "team", TTL, &a);
    CHECK(first > 0 && dvk_group_multicast(a, "early", 5) > 0);
    CHECK(dvk_group_join(kv, "team", TTL, &b) > 0 && dvk_group_multicast(a, "hello", 5) > 0);
    dvk_group_leave(a);
    CHECK(!dvk_group_receive(b, &item, FOR_EVER) && item.member_count == 2);
    CHECK((int64_t)item.members[0] == first && item_is(DVK_VIEW, ""));
    CHECK(!dvk_group_receive(b, &item, FOR_EVER) && (int64_t)item.sender == first && item_is(DVK_MULTICAST, "hello"));
    CHECK(!dvk_group_receive(b, &item, FOR_EVER) && item.member_count == 1 && item_is(DVK_VIEW, ""));
    dvk_group_leave(b);
}

static void limits(void) {
    static char large[65537];
    dvk_lease *lease;
    CHECK(dvk_kv_put(kv, "a", large, sizeof large, 0, NULL) == DVK_INVALID);
    CHECK(dvk_kv_put(kv, ".dvs/lock/job/1", "", 0, 0, NULL) == DVK_INVALID);
    CHECK(dvk_kv_get(kv, "", &item) == DVK_INVALID && dvk_kv_get(kv, "a", NULL) == DVK_INVALID);
    CHECK(dvk_lease_grant(kv, FOR_EVER, &lease) == DVK_INVALID);
    for (char key[] = "a"; key[0] < 'p'; key[0]++) CHECK(dvk_kv_put(kv, key, large, 65536, 0, NULL) > 0);
    CHECK(dvk_kv_put(kv, "p", large, 65536, 0, NULL) == DVK_QUOTA);
    CHECK(!dvk_kv_delete(kv, "a", DVK_ANY_REVISION) && dvk_kv_put(kv, "p", large, 65536, 0, NULL) > 0);
}

int main(int argc, char **argv) {
    dvk_dc *dc;
    CHECK(!dvk_attach("/dev/dvk", &dc) && !dvk_kv_open(dc, &kv));
    if (argc > 1) {
        printf("%ld\n", increment(argv[1]));
    } else {
        keys();
        locks();
        groups();
        limits();
        puts("done");
    }
    dvk_kv_close(kv);
    dvk_detach(dc);
    return 0;
}
