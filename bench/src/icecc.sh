# A build by icecc over the given cgroups, the first of which has make and the scheduler. Prints its
# nanoseconds.
# Run as the first process of namespaces of its own (network, pids): all servers end with it.
# Arguments: folder for its files (of the user icecc), jobs, cgroups...
set -e
files=$1 jobs=$2 first=$3
shift 2
in_group() { sh -c 'echo 0 >"$0"/cgroup.procs && exec "$@"' "$@"; }
daemon() {
    group=$1 name=$2
    shift 2
    mkdir -p "$files/$name" && chown icecc: "$files/$name"
    ICECC_TEST_SOCKET="$files/$name.socket" in_group "$group" iceccd -n bench -s 127.0.0.1:8765 \
        -p "$port" -N "$name" -b "$files/$name" -l "$files/$name.log" -vvv "$@" &
    port=$((port + 1)) daemons=$((daemons + 1))
}
ip link set lo up
chown icecc: "$files"
# The logs of an earlier round would end the wait for the scheduler too early.
rm -f "$files"/*.log
in_group "$first" icecc-scheduler -n bench -p 8765 -l "$files/scheduler.log" &
port=10245 daemons=0
# All nodes have one address here, which icecc takes for make's own. So make asks a daemon that
# compiles nothing, and all compiling is told to be remote.
daemon "$first" client -m 0 --no-remote
for group in "$@"; do
    daemon "$group" "node$daemons" -m 2
done
export ICECC_TEST_SOCKET="$files/client.socket" ICECC_TEST_REMOTEBUILD=1
ICECC_VERSION=$(echo "$files"/*.tar*)
export ICECC_VERSION
tries=0
until [ "$(cat "$files"/*.log | grep -c 'Connected to scheduler')" -ge $daemons ]; do
    tries=$((tries + 1))
    [ $tries -lt 300 ] || { echo 'the daemons of icecc do not find their scheduler' >&2; exit 1; }
    sleep 0.1
done
# The first program brings the compiler to a node.
node=1
while [ $node -lt $daemons ]; do
    ICECC_PREFERRED_HOST=node$node timeout 60 icecc gcc -c f0.c -o "$files/f0.o" >&2 || {
        # Its scheduler gives no work to nodes that look loaded.
        echo 'icecc does not compile on its nodes; is the machine busy?' >&2
        exit 1
    }
    node=$((node + 1))
done
began=$(date +%s%N)
in_group "$first" make -s "-j$jobs" 'CC=icecc gcc' >&2
echo $(($(date +%s%N) - began))
