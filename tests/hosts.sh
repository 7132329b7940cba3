# shellcheck shell=bash disable=SC2154 # The caller sets top.
# Builds the test hosts of all tests, benchmarks and examples. A host is a network namespace on the bridge `hub`, with
# its own run and state folders below $top. Host N has the address 10.77.0.N, and the caller has 10.77.0.100.
# The caller is root, in network and mount namespaces of its own, and has mounted an empty /run.

# The cgroup folders of each host's processes, separated by spaces, by the host's number.
groups=()

at() { # HOST COMMAND...
    local enter=()
    # shellcheck disable=SC2016 # That shell expands them.
    [ -z "${groups[$1]:-}" ] || enter=(sh -ec 'for group in $0; do echo 0 >"$group"/cgroup.procs; done; exec "$@"' "${groups[$1]}")
    DVS_RUN_DIR=$top/run$1 DVS_STATE_DIR=$top/state$1 "${enter[@]}" nsenter "--net=/run/netns/$1" "${@:2}"
}
on() { at "$1" "${dvs:-dvs}" "${@:2}"; } # HOST ARGUMENT...

add_host() { # HOST
    ip netns add "$1"
    ip link add "port$1" up master hub type veth peer name eth0 netns "$1"
    at "$1" ip -batch - <<<$'link set lo up\nlink set eth0 up\n'"address add 10.77.0.$1/24 dev eth0"
}
make_hosts() { # COUNT
    local host
    host_count=$1
    ip link add hub up type bridge
    ip address add 10.77.0.100/24 dev hub
    for host in $(seq "$1"); do add_host "$host"; done
}
# An ARP lookup whose probes were all sent without a link would fail the host's next connection.
cable() { ip link set "port$1" "$2" && { [ "$2" = down ] || at "$1" ip neighbour flush all; }; } # HOST up|down

join() { on "$2" node token | on "$1" node join --name "n$1" --token-file -; } # HOST MEMBER
start_nodes() { # Makes a cluster of all hosts, with the node nN on host N.
    local host
    on 1 node start --listen 10.77.0.1 >/dev/null
    for host in $(seq 2 "$host_count"); do join "$host" 1 >/dev/null; done
}
