# What the scripts with several hosts begin with. $0 is dvs.
set -euo pipefail
dvs=$0
# The cgroups of each host, by its number, separated by spaces.
groups=()

as() { sed "s/^/$1\t/"; }
on() {
    local enter=()
    if [ "${groups[$1]:-}" ]; then
        enter=(sh -ec 'for group in $0; do echo 0 >"$group"/cgroup.procs; done; exec "$@"' "${groups[$1]}")
    fi
    DVS_RUN_DIR=$hosts/run$1 DVS_STATE_DIR=$hosts/state$1 "${enter[@]}" nsenter --net="/run/netns/$1" "${@:2}"
}
dvs_on() { on "$1" "$dvs" "${@:2}"; }

# Hosts 1 to $2 (default 2), at 192.0.2.N, form a cluster. For root, in a mount namespace of its own.
# With $1 each cable takes so many microseconds, and lasts as long as the pid namespace.
make_hosts() {
    wire_hosts "$@"
    dvs_on 1 node start --listen 192.0.2.1 >/dev/null
    for host in $(seq 2 "$host_count"); do
        dvs_on 1 node token | dvs_on "$host" node join --token-file - >/dev/null
    done
}
# The same hosts without nodes. Every two are joined by a cable; eth0 leads to the first of the others.
wire_hosts() {
    mount -t tmpfs none /run
    hosts=$(mktemp -d) host_count=${2:-2}
    trap end_hosts EXIT
    local a b
    for a in $(seq "$host_count"); do
        ip netns add "$a"
        on "$a" ip link set lo up
        for b in $(seq $((a - 1))); do
            if ((${1:-0})); then
                ip link add "to$a$b" index "1$a$b" up type veth peer name "eth$((b - 1))" netns "$a"
                ip link add "to$b$a" index "1$b$a" up type veth peer name "eth$((a - 2))" netns "$b"
                ./measure inner cable "1$a$b" "1$b$a" "$1" &
                ./measure inner cable "1$b$a" "1$a$b" "$1" &
            else
                ip link add "eth$((b - 1))" netns "$a" type veth peer name "eth$((a - 2))" netns "$b"
            fi
            plug "$a" "eth$((b - 1))" "$b"
            plug "$b" "eth$((a - 2))" "$a"
        done
    done
}
plug() { # HOST DEVICE PEER
    on "$1" ip address add "192.0.2.$1/24" dev "$2"
    on "$1" ip link set "$2" up
    on "$1" ip route add "192.0.2.$3" dev "$2"
}
end_hosts() {
    for host in $(seq "$host_count" -1 1); do dvs_on "$host" node stop --all --force >/dev/null || true; done
    rm -rf "$hosts"
}
