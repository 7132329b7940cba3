# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# PostgreSQL under pgbench loses its home twice, or $DVS_TEST_FAULTS times.
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 3
provide_postgres
on 1 run -d --name db --copies 3 --restart always --image postgres -p 0.0.0.0:5432:5432
export PGHOST=10.77.0.1 PGDATABASE=postgres
sql() { psql -qAt -v ON_ERROR_STOP=1 "$@"; }
eventually sql -c 'create extension amcheck; create table ledger (id int primary key)'
pgbench -iq 2>/dev/null
touch acknowledged
has_progressed() { (($(wc -l <acknowledged) > $1)) && (($(sql -c 'select count(*) from pgbench_history') > $2)); }

faults=(wipe cut kill pause replace) history=0
for round in $(seq "${DVS_TEST_FAULTS:-2}"); do
    old=${PGHOST##*.} other=$(next "$old") fault=${faults[(round - 1) % ${#faults[@]}]}
    # Both clients log a transaction after its commit, and end when their connection dies.
    connection='keepalives_idle=1 keepalives_interval=1 tcp_user_timeout=2000'
    pgbench -n -c 4 -T 600 -l --log-prefix "pgbench-$round" "$connection" >/dev/null 2>&1 &
    seq -f 'insert into ledger values (%.0f) returning id;' $((round * 1000000)) $((round * 1000000 + 999999)) | sql "$connection" >>acknowledged 2>/dev/null &
    eventually has_progressed $(($(wc -l <acknowledged) + 20 + round * 37 % 200)) $((history + 20))
    case $fault in
        kill) crash "$old" ;;
        cut) cable "$old" down ;;
        pause) signal "$old" STOP ;;
        wipe) pull_plug "$old" && wipe "$old" ;;
        replace) pull_plug "$old" && rm -r "$top/state$old" ;;
    esac
    await_failover "$other" db "$old"
    PGHOST=10.77.0.$(home "$other" db)
    eventually sql -c 'select 1'
    case $fault in
        kill | wipe) boot "$old" ;;
        cut) cable "$old" up ;;
        pause) signal "$old" CONT ;;
        replace) cable "$old" up && on "$other" node rm "n$old" && join "$old" "$other" ;;
    esac >/dev/null
    wait

    prints '' comm -23 <(sort acknowledged) <(sql -c 'select id from ledger' | sort)
    logged=$(cat "pgbench-$round".* | wc -l) before=$history history=$(sql -c 'select count(*) from pgbench_history')
    ((logged > 0 && history - before >= logged)) || die "pgbench logged $logged commits, and $((history - before)) are there"
    prints t sql -c 'select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)'
    prints '' pg_amcheck --heapallindexed --parent-check postgres
    await_cluster
    await_healthy "$other" db
    echo "round $round, $fault: $history transactions and $(wc -l <acknowledged) ledger rows so far"
done
says 0 '3 copies compared, 0 repaired, 0 still different' on 1 fs check db
