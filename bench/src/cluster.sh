# shellcheck shell=bash disable=SC2034,SC2154 # tests/hosts.sh reads dvs and sets host_count.
# Follows tests/hosts.sh in the scripts with several hosts. $0 is dvs.
set -euo pipefail
dvs=$0

as() { sed "s/^/$1\t/"; }

prepare_hosts() { # COUNT [DELAY]: hosts without nodes. A frame between two of them takes so many microseconds.
    mount -t tmpfs none /run
    top=$(mktemp -d)
    trap end_hosts EXIT
    make_hosts "$1"
    local a b
    ((${2:-0})) || return 0
    for a in $(seq "$1"); do for b in $(seq $((a - 1))); do add_slow_cable "$a" "$b" "$2"; done; done
}
# The cable bypasses the hub, so that a frame passes only one delaying process. It lasts as long as the pid namespace.
add_slow_cable() { # HOST HOST DELAY
    plug "$1" "$2"
    plug "$2" "$1"
    ./measure inner cable "1$1$2" "1$2$1" "$3" &
    ./measure inner cable "1$2$1" "1$1$2" "$3" &
}
plug() { # HOST PEER
    ip link add "to$1$2" index "1$1$2" up type veth peer name "eth$2" netns "$1"
    at "$1" ip -batch - <<END
address add 10.77.0.$1/32 dev eth$2
link set eth$2 up
route add 10.77.0.$2 dev eth$2
END
}
end_hosts() {
    for host in $(seq "$host_count" -1 1); do on "$host" node stop --all --force >/dev/null || true; done
    rm -rf "$top"
}
