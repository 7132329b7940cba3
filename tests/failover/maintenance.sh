# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# pgbench enters at a fourth host, while the three others are drained and switched off in turn.
. "$here/../failover/hosts.sh"
make_base
make_cluster 4
provide_postgres
on 1 run -d --name db --copies 3 --image postgres -p 0.0.0.0:5432:5432 --publish-everywhere
export PGHOST=10.77.0.4 PGDATABASE=postgres
sql() { psql -qAt -v ON_ERROR_STOP=1 -c "$1"; }
eventually sql 'select 1'
pgbench -iq 2>/dev/null
pgbench -n -c 4 -T 3600 >bench 2>&1 &
bench=$!
on 4 wait db >status &
waiter=$!
sessions() { sql "select pid, client_addr, client_port, backend_start from pg_stat_activity where application_name = 'pgbench' order by pid"; }
has_progressed() { (($(sql 'select count(*) from pgbench_history') > $1 + 20)); }
eventually has_progressed 0
before=$(sessions)

for host in 1 2 3; do
    echo "== host $host"
    prints $host home 4 db
    on 4 migrate db --to "n$(next $host)"
    on 4 node drain --migrate --wait n$host >/dev/null
    pull_plug $host
    eventually has_progressed "$(sql 'select count(*) from pgbench_history')"
    boot $host
    await_cluster
    on $host node resume n$host >/dev/null
    await_healthy 4 db
done
prints "$(echo "$before" | xargs)" sessions
prints 4 wc -l <<<"$before"
! grep -i 'error\|abort' bench || die 'pgbench has seen an error'
kill $bench
prints t sql 'select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)'
prints '' cat status
on 4 stop db >/dev/null
wait $waiter
prints 0 cat status
