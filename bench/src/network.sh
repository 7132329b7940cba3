# One round of `dvs-bench network`, after cluster.sh: lines of way, figure and value. Root is in namespaces of its own.
client='./measure inner connections' server='./measure inner answers 0.0.0.0:5000'
two='--nodes 2 --place spread'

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

prepare_hosts 2
start_nodes
for host in 1 2; do
    at $host ip -batch - <<E
link add hand type vxlan id 1 remote 10.77.0.$((3 - host)) dstport 4789 dev eth0
address add 198.51.100.$host/24 dev hand
link set hand up
E
done

together 'dvs, two hosts, TLS' on 1 run $two --
together 'dvs, two hosts, VXLAN' on 1 run $two --trusted-network 10.77.0.0/24 --
apart 'VXLAN by hand' 'at 2' 'at 1' 198.51.100.2
apart 'dvs, ingress' 'on 1 run --nodes 1 -p 5000:5000 --' 'at 2' 10.77.0.1
apart 'dvs, egress' 'at 2' 'on 1 run --nodes 1 --' 10.77.0.2
if command -v slirp4netns >/dev/null; then
    ip netns add guest
    mkfifo "$top/ready"
    nsenter --net=/run/netns/1 slirp4netns -c -m 65520 -r 3 --netns-type=path /run/netns/guest tap0 3>"$top/ready" &>/dev/null &
    trap "kill $!; end_hosts" EXIT
    read -r -n 1 <"$top/ready"
    apart 'slirp4netns, egress' 'at 2' 'nsenter --net=/run/netns/guest' 10.77.0.2
fi
