# shellcheck shell=bash
# Follows cluster.sh. Runs a command on new hosts, once in each subfolder of a folder. Prints for each run its
# microseconds, the hosts' microseconds of CPU time, and the bytes that host 1 sent.
# Arguments: native, icecc or a placement policy; the cables' delay; the folder; the command; the hosts' cgroups.
# TOOLCHAIN may name a folder to show in the container.
# shellcheck disable=SC2154,SC2034 # cluster.sh sets top, and tests/hosts.sh reads groups.
way=$1 delay=$2 folder=$3 command=$4
groups=("" "${@:5}")
count=$(($# - 4))

start_icecc() {
    local host files=$top/icecc
    chmod 755 "$top"
    install -d -o icecc "$files"
    (cd "$files" && ICECC_ENV_COMPRESSION=none icecc-create-env gcc >/dev/null 2>&1)
    at 1 icecc-scheduler -n bench -l "$files/scheduler.log" &
    for host in $(seq $count); do
        install -d -o icecc "$files/$host"
        ICECC_TEST_SOCKET=$files/$host.socket at "$host" iceccd -n bench -s 10.77.0.1:8765 -m 2 -N "host$host" \
            -b "$files/$host" -l "$files/$host.log" -vvv &
    done
    until [ "$(grep -sl 'Connected to scheduler' "$files"/?.log | wc -l)" = $count ]; do
        ((SECONDS < 60)) || { echo 'the daemons of icecc do not find their scheduler' >&2 && return 1; }
        sleep 0.1
    done
    ICECC_VERSION=$(echo "$files"/*.tar*)
    export ICECC_VERSION ICECC_TEST_SOCKET=$files/1.socket
}

cpu_time() {
    local group total=0
    for group in "${groups[@]:1}"; do
        group=${group##* }
        if [ -e "$group/cpuacct.usage" ]; then
            total=$((total + $(<"$group/cpuacct.usage") / 1000))
        else
            total=$((total + $(sed -n 's/^usage_usec //p' "$group/cpu.stat")))
        fi
    done
    echo $total
}

bytes_sent() { nsenter --net=/run/netns/1 cat /proc/net/dev | awk '/^ *eth/ { sum += $10 } END { printf "%.0f", sum }'; }

case $way in
native) prepare_hosts 1 && run=() ;;
icecc) prepare_hosts $count "$delay" && start_icecc && run=(env 'COMPILER=icecc gcc') ;;
*) prepare_hosts $count "$delay" && start_nodes && run=("$dvs" run --nodes "$count" --place "$way" ${TOOLCHAIN:+-v "$TOOLCHAIN:$TOOLCHAIN:cow"} --) ;;
esac
for copy in "$folder"/*; do
    cd "$copy" || exit
    cpu=$(cpu_time) sent=$(bytes_sent) began=${EPOCHREALTIME/./}
    at 1 "${run[@]}" sh -c "$command" >/dev/null
    echo $((${EPOCHREALTIME/./} - began)) $(($(cpu_time) - cpu)) $(($(bytes_sent) - sent))
done
