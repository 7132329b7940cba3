#!/bin/bash
# Runs the named scenario of shared_locks.rs, and prints ok.
set -euo pipefail
trap 'dvs node stop --all --force >/dev/null; rm -rf "$DVS_STATE_DIR"/*' EXIT
dvs node start --count 2 >/dev/null
mv ../locks.py .
# The server must open the folder with its own ids.
chmod 700 .

same() { [ "$1" = "$2" ] || { printf 'line %s, %s: expected\n%s\nbut got\n%s\n' "${BASH_LINENO[0]}" "${side:-}" "$2" "$1" >&2; exit 1; }; }
await() { until "$@" >/dev/null 2>&1; do sleep .02; done; }
program=(/usr/bin/python3 locks.py)
# Each of these runs the program with other caches and another lock table.
host() { "${program[@]}" "$@"; }
bound() { dvs run --nodes 1 "${program[@]}" "$@"; }
foreground() { dvs run --nodes 1 --file-server "${program[@]}" "$@"; }
detached() { dvs exec -w "$PWD" detached "${program[@]}" "$@"; }
remote() { dvs run --nodes 2 --place spread sh -c '"$@"; exit' sh "${program[@]}" "$@"; }
dvs run -d --name detached --nodes 1 --file-server sleep inf >/dev/null
served=(foreground detached remote)

hold() { rm -f held release; "$@" & holder=$!; await test -e held; }
release() { touch release; wait "$holder"; }
is_free() { [ "$("$1" probe)" = 'free free free' ]; }

exclusion() {
    hold host hold
    for side in "${served[@]}"; do same "$("$side" probe)" 'taken taken taken'; done
    release
    for side in "${served[@]}"; do
        hold "$side" hold
        same "$(host probe) $(bound probe)" 'taken taken taken taken taken taken'
        release
        await is_free host
    done
}

databases() {
    local sides=(host "${served[@]}") writers=()
    host create delete
    for side in "${sides[@]}"; do
        "$side" count "$side" ${#sides[@]} &
        writers+=($!)
    done
    for writer in "${writers[@]}"; do wait "$writer"; done
    same "$(host total)" 'ok 160 160'
}

# A write-ahead log needs a shared mapping.
mappings() {
    host create wal
    for side in detached remote; do
        hold "$side" insert stay
        same "$(host insert 2>&1 | grep -cE 'Error: (database is locked|locking protocol)')" 1
        release
        await host insert
    done
    hold host insert stay
    same "$(detached insert 2>&1 | tail -n1)" 'sqlite3.OperationalError: database is locked'
    same "$(remote insert 2>&1 | grep -m1 -o 'cannot map a file that the host')" 'cannot map a file that the host'
    release
    same "$(host total)" 'ok 5 0'
}

stores() {
    for side in "${served[@]}"; do
        mkdir "$side"
        cp locks.py "$side"
        (
            cd "$side"
            head -c 4096 /dev/zero >shared
            host store_in_turns &
            same "$("$side" read_in_turns)" 123
            wait $!
            rm store* read
            host store_in_turns &
            same "$("$side" read_under_another_lock)" 112233
            wait $!
        )
    done
}

takeover() {
    hold detached hold
    dvs node restart n1 >/dev/null
    same "$(host probe) $(detached probe)" 'taken taken taken taken taken taken'
    release
    await is_free host

    hold host hold
    detached wait record &
    local waiter=$!
    await sh -c 'dvs exec detached sh -c "cat /proc/[0-9]*/syscall" | grep -q "^72 0x[0-9a-f]* 0x7 "'
    dvs node restart n1 >/dev/null
    release
    wait $waiter
    await is_free host
}

"$1"
echo ok
