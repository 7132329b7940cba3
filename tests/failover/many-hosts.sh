# shellcheck shell=bash disable=SC2154 # tests/images/run sets here and top.
# A cluster that is large enough to suspend its idle links: containers span it, and it notices hosts that leave.
# shellcheck source=tests/failover/hosts.sh
. "$here/../failover/hosts.sh"
count=$((${DVS_TEST_HOSTS:-10}))
make_cluster_with_default_lease $count

is_idle() { ! pids "$1" "^dvs-n$1$" | xargs -I{} sh -c 'cat /proc/{}/task/*/comm' | grep -E '^dvk-(dial|read)'; }
counts_nodes() { [[ $(on "$1" run --nodes 64 -- true 2>&1 || true) = *"with only $2 running;"* ]]; }
spans() { # HOST COUNT: a container with the default nodes has so many, and places programs on them
    on "$1" run --place spread --stats -- sh -c "for i in \$(seq $2); do /bin/true; done" 2>stats
    prints "$2" grep -c 'programs placed' stats
    prints 1 grep -c ': 0 programs placed' stats
}

eventually is_idle $count
on $count run --nodes 2 -- true
says 1 dvk- is_idle $count
eventually is_idle $count
spans $count $count
holds '.warnings == []' on 2 cluster status --json

# A host that stops says goodbye over its suspended links.
eventually is_idle 6
on 6 node stop --all >/dev/null
spans 7 $((count - 1))
on 6 node start >/dev/null
await_cluster

# Only its lease shows that a host has died: no connection breaks, and nobody calls it.
eventually is_idle 8
pull_plug 8
eventually counts_nodes 9 $((count - 1))
spans 9 $((count - 1))

# A removed host is left out as soon as the roster has arrived.
eventually is_idle 7
on 1 node rm n7 >/dev/null
eventually counts_nodes 9 $((count - 2))
spans 9 $((count - 2))
