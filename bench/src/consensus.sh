#!/usr/bin/env bash
# Arguments: dvs (as $0), dvs-bench, dvs-peers, rounds, parts. It runs in its own network and pid namespaces.
# All members listen on the loopback device and store their logs in the current folder.
set -euo pipefail
dvs=$0 bench=$1 peers=$2 rounds=$3 parts=$4 top=$PWD hosts=0 etcds=()
ip link set lo up
mount -t tmpfs none /run
mkdir work && cd work

as() { sed "s/^/$1\t$2\t/"; }
on() { DVS_RUN_DIR=/run/$1 DVS_STATE_DIR=$top/state$1 "$dvs" "${@:2}"; }
await() { for _ in $(seq 600); do "$@" >/dev/null 2>&1 && return; sleep 0.1; done; "$@"; }
field() { awk -v name="$2:" -v unit="${3:-1}" '$1 == name { print $2 / unit }' "/proc/$1/status"; }
daemon() { cut -d' ' -f2 "/run/$1/nodes/n$1/number"; }
dvs_leader() { on 1 cluster status --json | jq -ner 'input | select(.warnings == []) | .leader[1:]'; }
all_linked() { on 1 node ls --json | jq -ne "input | any and all(.links | length == $hosts - 1)"; }
grow() {
    ((hosts)) || { on 1 node start --listen 127.0.0.1:7001 >/dev/null; hosts=1; }
    while ((hosts < $1)); do
        hosts=$((hosts + 1))
        on 1 node token | on $hosts node join --token-file - --listen 127.0.0.1:$((7000 + hosts)) >/dev/null
    done
    await all_linked
}
dissolve() {
    for ((; hosts > 0; hosts--)); do on $hosts node stop --all --force >/dev/null; rm -r "$top/state$hosts"; done
}
trap dissolve EXIT

start_etcd() {
    local client=http://127.0.0.1:237$1 peer=http://127.0.0.1:238
    etcd --name "e$1" --data-dir "$top/etcd$1" --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "$peer$1" --initial-advertise-peer-urls "$peer$1" \
        --initial-cluster "e1=${peer}1,e2=${peer}2,e3=${peer}3" 2>/dev/null &
    etcds[$1]=$!
    disown
}
etcd_leader() {
    for n in 1 2 3; do curl -sf --noproxy '*' -d '{}' "http://127.0.0.1:237$n/v3/maintenance/status"; done |
        jq -se 'select(length == 3) | map(.leader == .header.member_id) | index(true) | select(.) + 1'
}

log() {
    local ours theirs round outstanding pid
    grow 3
    for n in 1 2 3; do start_etcd $n; done
    for round in $(seq "$rounds"); do
        await etcd_leader && await dvs_leader && sleep 3
        theirs=$(etcd_leader) ours=$(dvs_leader)
        if ((round == 1)); then
            field "${etcds[theirs]}" VmRSS 1000 | as etcd idle
            field "$(daemon "$ours")" VmRSS 1000 | as dvs idle
        fi
        for outstanding in 1 64; do
            "$peers" etcd "http://127.0.0.1:237$theirs" $outstanding | as etcd $outstanding
            "$bench" inner puts "/run/$ours/nodes/n$ours" $outstanding | as dvs $outstanding
        done
        sleep 1
        theirs=$(etcd_leader) ours=$(dvs_leader)
        pid=$(daemon "$ours")
        "$peers" etcd "http://127.0.0.1:237$((theirs % 3 + 1))" 1 "${etcds[theirs]}" | as etcd failover
        "$bench" inner puts "/run/$((ours % 3 + 1))/nodes/n$((ours % 3 + 1))" 1 "$(field "$pid" PPid)" "$pid" | as dvs failover
        start_etcd "$theirs"
        on "$ours" node start >/dev/null
    done
    kill -9 "${etcds[@]}"
    dissolve
}

milliseconds() { local start=${EPOCHREALTIME/./}; "$@"; echo "$((${EPOCHREALTIME/./} - start))e-3"; }
cpu_nanoseconds() { cat /proc/"$1"/task/*/schedstat | awk '{ sum += $1 } END { printf "%.0f\n", sum }'; }
idle() { # HOST LABEL
    local pid before
    pid=$(daemon "$1")
    before=$(cpu_nanoseconds "$pid")
    sleep 10
    echo "$(($(cpu_nanoseconds "$pid") - before))e-8" | as "$2" cpu
    field "$pid" Threads | as "$2" threads
    field "$pid" VmRSS 1000 | as "$2" memory
}
scale() {
    for size in 5 50; do
        grow $size
        sleep 12
        idle "$(dvs_leader)" "$size hosts, leader"
        idle $size "$size hosts, last"
        for _ in $(seq "$rounds"); do milliseconds on 1 run --nodes 1 -- true | as "$size hosts" start; sleep 0.3; done
        for _ in $(seq "$rounds"); do milliseconds on 1 run --nodes 5 -- true | as "$size hosts" 'wide start'; sleep 1; done
        for _ in $(seq "$rounds"); do milliseconds on 1 run --nodes $size -- true | as "$size hosts" 'full start'; sleep 3; done
    done
    dissolve
}

for part in $parts; do "$part"; done
