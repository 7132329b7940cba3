# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# Three hosts of release e8034d70 are drained and upgraded in turn, under a replicated PostgreSQL, a replicated redis
# whose data is only in memory, a service and a spread job.
command -v redis-server >/dev/null || { echo 'SKIPPED: the upgrade needs redis-server'; exit; }
. "$here/../upgrade/common.sh"
provide_postgres
provide_redis

echo '== the workloads start on the previous release'
on 1 run -d --name db --copies 3 --restart always --image postgres -p 0.0.0.0:5432:5432
on 1 run -d --name cache --copies 3 --image redis -- redis-server --save ''
start_job
service create --name web --replicas 3 -p 8080:80 --update-monitor 200ms --image web
on 1 kv put colour blue >/dev/null
eventually on 1 exec cache -- redis-cli set colour red

# libpq tries the hosts in turn. The writer records each row after its commit, and reconnects when the database moves.
export PGHOST=10.77.0.1,10.77.0.2,10.77.0.3 PGDATABASE=postgres
sql() { psql -qAt -v ON_ERROR_STOP=1 "$@"; }
eventually sql -c 'create table ledger (id serial primary key)'
touch acknowledged
write_rows() {
    until [ -e stop ]; do
        for _ in {1..20}; do echo 'insert into ledger default values returning id; \! sleep 0.02'; done | sql >>acknowledged 2>/dev/null || sleep 0.2
    done
}
write_rows &
writer=$!

rows() { wc -l <acknowledged; }
check_rows() { # Reads the acknowledged rows first.
    sort acknowledged >expected
    prints '' comm -23 expected <(sql -c 'select id from ledger' | sort)
}
check_workloads() {
    local host
    await_cluster
    eventually holds 'any and all(.state == "healthy")' on 1 copies ls --json
    eventually exceeds $(($(rows) + 20)) rows
    check_rows
    await_service web .converged
    check_job 1 2 3
    for host in 1 2 3; do
        prints red on $host exec cache -- redis-cli get colour
        prints blue on $host kv get colour
        # A new container spans both releases, whichever is its home.
        on $host run --nodes 3 --place spread --stats=json --pull never --image job -- sh -c 'for i in 1 2 3 4 5 6; do /bin/busybox true; done; :' 2>statistics
        holds '.nodes | length == 3 and (map(select(.placed > 0)) | length) >= 2' tail -n 1 statistics
    done
}
check_workloads

for host in 1 2 3; do
    echo "== host $host"
    asked=$(next $host)
    start_load "$asked" "$(next "$asked")"
    # PostgreSQL's shared memory cannot move, so its files move while it is stopped.
    if [ "$(home "$asked" db)" = $host ]; then
        on "$asked" stop db
        on "$asked" migrate db --to "n$asked"
        on "$asked" start db
    fi
    while_job_waits on "$asked" node drain --migrate --wait n$host
    upgrade $host
    on "$asked" node resume n$host
    # Log entries from both releases, and a rolling update across them.
    on $host service update -e "VERSION=after-$host" web
    check_workloads
    stop_load
    prints "after-$host" distinct "$host:8080" 2
    if ((host < 3)); then prints 1 level $host; fi
    if ((host == 1)); then
        echo '== a new host joins through an old one, and an old host restores the backup of a new one'
        install_dvs 4 /run/dvs-binary
        join 4 2
        on 3 node drain --migrate --wait n4
        on 4 node stop --all
        on 3 node rm n4
        on 4 node leave --force
        on 1 cluster backup mixed.backup
        "$previous" node start >/dev/null
        "$previous" cluster restore mixed.backup >/dev/null
        prints blue "$previous" kv get colour
        "$previous" node stop --all --force >/dev/null
    fi
done

echo '== the level rises, and the previous release can no longer join'
await_latest_level
install_dvs 4 "$previous"
says 125 'upgrade it first' join 4 1
check_workloads

echo '== nothing was lost or repeated'
touch stop
wait "$writer"
check_rows
says 0 '3 copies compared, 0 repaired, 0 still different' on 1 fs check db
finish_job
echo "$(rows) rows and $(rounds) rounds"
