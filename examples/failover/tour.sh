# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# The script of ./scene tour: a process moves under its client, a worker pool spreads, and a computation and a
# database survive their hosts.
# It runs under tests/images/run, on three hosts that are network namespaces of this machine.
command -v redis-server >/dev/null || { echo 'SKIPPED: the tour needs redis-server'; exit; }
. "$here/../failover/hosts.sh"
say() { printf '\n== %s\n' "$*"; }
show() { echo "n$1\$ dvs ${*:2}"; on "$@"; }

say 'Three hosts form a cluster'
make_base
make_cluster_with_default_lease 3
show 1 node ls

say '1. A process moves to other hosts, and its client keeps its connection'
show 1 run -d --name cache --place home -p 0.0.0.0:6379:6379 -- redis-server --protected-mode no
eventually redis-cli -h 10.77.0.1 ping
exec 3<>/dev/tcp/10.77.0.1/6379
count() { echo 'incr visits' >&3; read -r reply <&3; echo "the client's one connection counts ${reply//[^0-9]/}"; }
count
pid=$(query '.[0].pid' on 1 inspect cache)
for node in n2 n3; do show 1 migrate cache "$pid" --to $node; count; done
show 1 ps cache
exec 3>&-
on 1 rm -f cache >/dev/null

say '2. An unmodified Python pool spreads over hosts of a third of a CPU each'
cat >pool.py <<'END'
import multiprocessing
def work(number):
    return sum(i * number % 7 for i in range(2_000_000))
with multiprocessing.Pool(3) as pool:
    print(sum(pool.map(work, range(48))))
END
show 1 run --cpus 0.33 --stats --no-balance -- python3 pool.py
show 1 run --cpus 0.33 --stats -- python3 pool.py

say '3. A computation goes on from its last checkpoint when its host loses power'
provide base
show 1 run -d --name sum --copies 3 --restart on-failure --checkpoint-every 1s --image base -- sh -c \
    'sum=0; for step in $(seq 150); do sum=$((sum + step * step)); echo "step $step, sum $sum"; sleep 0.1; done'
has_begun() { [[ $(on 1 logs sum) = *'step 50,'* ]]; }
eventually has_begun
show 1 ls
show 1 logs --tail 1 sum
echo 'pulling the plug of n1'
pull_plug 1
await_failover 2 sum 1
show 2 wait sum
on 2 logs sum | sed -n '1s/^/its first line on the new host: /p; $s/^/its last line: /p'
on 2 logs sum | grep -x 'step 1, sum 1' && die 'it has started again'
prints 'step 150, sum 1136275' on 2 logs --tail 1 sum
boot 1
await_cluster
await_healthy 2 sum
on 2 rm sum >/dev/null

say '4. PostgreSQL survives the loss of its host and of that disk'
provide_postgres
show 1 run -d --name db --copies 3 --restart always --image postgres -p 0.0.0.0:5432:5432 --publish-everywhere
export PGHOST=10.77.0.3
eventually psql -c 'select 1'
psql -e -c 'create table orders as select generate_series(1, 10000)'
show 2 copies ls
echo 'pulling the plug of n1, and wiping its disk'
lost=$SECONDS
pull_plug 1
wipe 1
await_failover 2 db 1
eventually psql -c 'select 1'
echo "the same address answers again after $((SECONDS - lost)) s, with $(psql -Atc 'select count(*) from orders') orders"
prints 10000 psql -Atc 'select count(*) from orders'
show 2 copies ls
echo 'n1 comes back empty'
boot 1
await_healthy 2 db
show 1 copies ls
show 1 fs check db
