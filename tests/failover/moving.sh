# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Each host in turn is drained, killed and brought back, under two redis servers without persistence.
command -v redis-server >/dev/null || { echo 'SKIPPED: moving a home needs redis-server'; exit; }
. "$here/../failover/hosts.sh"
make_base
make_cluster 3
provide_redis

redis() { on "$1" exec "$2" -- redis-cli "${@:3}"; }
# The server's pid and random run id, the id of its first client's connection, and the client's pid.
identity() { on "$1" exec "$2" -- sh -c 'redis-cli info server | grep -E "process_id|run_id"; redis-cli client list | grep cmd=incr | cut -d" " -f1; pidof redis-cli' | paste -sd ' '; }
counts_past() { [ "$(redis "$1" "$2" get count)" -gt "$3" ]; }
declare -A identities
for copies in 1 3; do
    on 1 run -d --name cache$copies --copies $copies --place home --image redis -p 0.0.0.0:700$copies:6379 -- redis-server --save '' --protected-mode no
    eventually redis 1 cache$copies set colour blue
    on 1 exec -d cache$copies -- redis-cli -r -1 -i 0.05 incr count
    on 1 exec cache$copies -- sh -c 'echo layer >/note; echo volume >/data/note; rm /srv/gone'
    eventually counts_past 1 cache$copies 0
    identities[cache$copies]=$(identity 1 cache$copies)
done
verify() { # HOME
    for name in cache1 cache3; do
        prints "n$1" query '.[0].nodes[0]' on "$1" inspect $name
        prints blue redis-cli -h "10.77.0.$1" -p "700${name#cache}" get colour
        eventually counts_past "$1" $name "$(redis "$1" $name get count)"
        prints "${identities[$name]}" identity "$1" $name
        prints 'layer volume old' on "$1" exec $name -- sh -c 'cat /note /data/note; ls /srv'
        says 0 'Ready to accept' on "$1" logs $name
    done
}

echo '== refusals, and a destination that fails after the processes were saved'
on 1 run -d --name shared --nodes 1 --image redis -v "$PWD:/mnt" -- sleep 1000
says 125 "it uses $PWD" on 1 migrate shared --to n2
on 1 rm -fv shared
says 125 'no node called n9' on 1 migrate cache1 --to n9
on 2 run -d --name rival --nodes 1 --image redis -p 0.0.0.0:7001:1 -p 0.0.0.0:7003:2 -- sleep 1000
for name in cache1 cache3; do says 125 'it stays on n1' on 1 migrate $name --to n2; done
verify 1
on 2 stop rival
prints '["n2","n3",0]' query '[.from, .to, .processes]' on 1 migrate n2/rival --to n3 --json
on 3 rm -v rival

for host in 1 2 3; do
    echo "== host $host"
    on "$(next $host)" node drain --migrate --wait n$host >/dev/null
    pull_plug $host
    boot $host
    await_cluster
    on $host node resume n$host >/dev/null
    verify "$(next $host)"
    eventually holds 'any and all(.state == "healthy")' on $host copies ls --json
done
on 1 rm -fv cache1 cache3
eventually sh -c '[ -z "$(find "$0"/state?/kept "$0"/state?/volumes "$0"/state?/replicas "$0"/state?/moves-* -mindepth 1 2>/dev/null)" ]' "$top"

echo '== between the nodes of one host, on the host image'
dvs node start --count 2 >/dev/null
env -C / dvs run -d --name local --nodes 1 -w /tmp -v notes:/notes -- sh -c 'echo $$ >/notes/pid; sleep 1000'
eventually dvs exec local -- test -s /notes/pid
says 0 '2 processes frozen' dvs migrate local --to n2
prints sh dvs exec local -- sh -c 'cat /proc/$(cat /notes/pid)/comm'
