# shellcheck shell=bash
# Follows cluster.sh. $1 is the number of rounds, the rest are sizes in MB. Prints way, figure and value.
# shellcheck disable=SC2154 # dvs comes from cluster.sh.
rounds=$1
shift
cc -O2 -o migrate migrate.c
prepare_hosts 2
start_nodes
ip link set lo up
mkdir /run/images

await() { until [ -s "$1" ]; do sleep 0.01; done; }
timed() { # WAY COMMAND...
    local start=${EPOCHREALTIME/./}
    "${@:2}" >&2
    printf '%s\ttotal %s\t%s\n' "$1" "$size" $(((${EPOCHREALTIME/./} - start) / 1000))
}
stall() { # WAY: ends the workload
    sleep 0.1
    pkill -USR1 -fx "./migrate work $size" --newest
    await stall
    as "$1\tstall $size" <stall
    while pgrep -x migrate >/dev/null; do sleep 0.01; done
    rm pid stall
}
peaks() { # The peak memory of each dvs process. Short-lived ones may end meanwhile.
    for process in /proc/[0-9]*; do
        if [ "$process/exe" -ef "$dvs" ]; then grep -sH VmHWM "$process/status" || true; fi
    done
}
start_natively() {
    setsid -f ./migrate work "$size" </dev/null >/dev/null 2>&1
    await pid
}
with_criu() {
    criu dump -t "$(cat pid)" -D /run/images
    criu restore -d -D /run/images
}

for ((round = 0; round < rounds; round++)); do
    for size; do
        rm -f pid stall
        at 2 ./migrate receive "$size" &
        await pid
        at 1 ./migrate send "$size" | as "plain TCP copy into new memory\ttotal $size"
        wait $!
        rm pid
        if command -v criu >/dev/null; then
            start_natively
            timed "CRIU, images on tmpfs" with_criu
            stall "CRIU, images on tmpfs"
            rm /run/images/*
        fi
        if [ "${DVS_MOVER:-}" ]; then
            start_natively
            timed "${DVS_MOVER##*/}" "$DVS_MOVER" "$(cat pid)"
            stall "${DVS_MOVER##*/}"
        fi
        on 1 run --name it --nodes 2 --place home -- sh -c "./migrate work $size; exit" </dev/null >&2 &
        await pid
        peaks >before
        timed dvs on 1 migrate it "$(cat pid)" --to n2
        peaks | awk '$1 in kb { rise += $2 - kb[$1] } { kb[$1] = $2 } END { print rise / 1024 }' before - |
            as "dvs, both hosts\tmemory $size"
        stall dvs
        wait $!
    done
done
