# What the scripts with two hosts begin with. $0 is dvs.
set -euo pipefail
dvs=$0

as() { sed "s/^/$1\t/"; }
on() { DVS_RUN_DIR=$hosts/run$1 DVS_STATE_DIR=$hosts/state$1 nsenter --net="/run/netns/$1" "${@:2}"; }
dvs_on() { on "$1" "$dvs" "${@:2}"; }

# Hosts 1 and 2, at 192.0.2.N, are joined by a cable and form a cluster. For root, in a mount namespace of its own.
# With $1 the cable takes so many microseconds, and lasts as long as the pid namespace.
make_hosts() {
    mount -t tmpfs none /run
    hosts=$(mktemp -d)
    trap end_hosts EXIT
    for host in 1 2; do ip netns add $host; done
    if ((${1:-0})); then
        for host in 1 2; do ip link add to$host index 10$host up type veth peer name eth0 netns $host; done
        ./measure inner cable 101 102 "$1" &
        ./measure inner cable 102 101 "$1" &
    else
        ip link add eth0 netns 1 type veth peer name eth0 netns 2
    fi
    for host in 1 2; do
        on $host ip address add 192.0.2.$host/24 dev eth0
        for device in lo eth0; do on $host ip link set $device up; done
    done
    dvs_on 1 node start --listen 192.0.2.1 >/dev/null
    dvs_on 1 node token | dvs_on 2 node join --token-file - >/dev/null
}
end_hosts() {
    for host in 2 1; do dvs_on $host node stop --all --force >/dev/null || true; done
    rm -rf "$hosts"
}
