# One round of `dvs-bench network`: lines of way, figure and value. $0 is dvs; root is in namespaces of its own.
set -euo pipefail
dvs=$0 client='./measure inner connections' server='./measure inner answers 0.0.0.0:5000'
two='--nodes 2 --place spread'

as() { sed "s/^/$1\t/"; }
# WAY SERVER CLIENT ADDRESS: the two programs, each after the words that put it into its place.
apart() { $2 $server | { read -r; $3 $client "$4:5000" </dev/null; } | as "$1"; }
# WAY WORDS...: the client starts the server. A server that inherits a socket stays at home.
together() {
    "${@:2}" $client | as "$1"
    command -v redis-server redis-benchmark >/dev/null || return 0
    "${@:2}" bash -c 'redis-server --bind 127.0.0.1 --port 16379 --save "" >/dev/null 9<>/dev/udp/127.0.0.1/9 &
        for i in {1..500}; do redis-cli -p 16379 ping &>/dev/null && break; sleep 0.02; done
        redis-benchmark -p 16379 -t get -n 30000 --csv; kill $!; wait' |
        awk -F'"' '$2 == "GET" { print "redis\t" 1e6 / $4 }' | as "$1"
}

((EUID)) || ip link set lo up
together 'native loopback' env
together 'dvs, one node' "$dvs" run --nodes 1 --
together 'dvs, within one node of two' "$dvs" run --nodes 2 --place home --
together 'dvs, two nodes of one host' "$dvs" run $two --
((EUID == 0)) || exit 0

# Hosts 1 and 2 are joined by a cable.
mount -t tmpfs none /run
hosts=$(mktemp -d) slirp=
on() { DVS_RUN_DIR=$hosts/run$1 DVS_STATE_DIR=$hosts/state$1 nsenter --net="/run/netns/$1" "${@:2}"; }
dvs_on() { on "$1" "$dvs" "${@:2}"; }
end() {
    for host in 2 1; do dvs_on $host node stop --all --force >/dev/null || true; done
    [ -z "$slirp" ] || kill "$slirp"
    rm -rf "$hosts"
}
trap end EXIT
for host in 1 2 guest; do ip netns add $host; on $host ip link set lo up; done
ip link add eth0 netns 1 type veth peer name eth0 netns 2
for host in 1 2; do
    on $host ip -batch - <<E
address add 192.0.2.$host/24 dev eth0
link set eth0 up
link add hand type vxlan id 1 remote 192.0.2.$((3 - host)) dstport 4789 dev eth0
address add 198.51.100.$host/24 dev hand
link set hand up
E
done
dvs_on 1 node start --listen 192.0.2.1 >/dev/null
dvs_on 1 node token | dvs_on 2 node join --token-file - >/dev/null

together 'dvs, two hosts, TLS' dvs_on 1 run $two --
together 'dvs, two hosts, VXLAN' dvs_on 1 run $two --trusted-network 192.0.2.0/24 --
apart 'VXLAN by hand' 'on 2' 'on 1' 198.51.100.2
apart 'dvs, ingress' 'dvs_on 1 run --nodes 1 -p 5000:5000 --' 'on 2' 192.0.2.1
apart 'dvs, egress' 'on 2' 'dvs_on 1 run --nodes 1 --' 192.0.2.2
if command -v slirp4netns >/dev/null; then
    mkfifo "$hosts/ready"
    nsenter --net=/run/netns/1 slirp4netns -c -m 65520 -r 3 --netns-type=path /run/netns/guest tap0 3>"$hosts/ready" &>/dev/null &
    slirp=$!
    read -r -n 1 <"$hosts/ready"
    apart 'slirp4netns, egress' 'on 2' 'on guest' 192.0.2.2
fi
