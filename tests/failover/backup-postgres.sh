# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# PostgreSQL under pgbench is backed up from another host and restored: first from a replicated volume into a plain
# one, and in a full run on from a bind mount and from the file server, and back again.
. "$here/../failover/hosts.sh"
make_base
make_cluster 3
provide_postgres
export PGHOST=10.77.0.1 PGDATABASE=postgres
sql() { psql -qAt -v ON_ERROR_STOP=1 "$@"; }
history() { sql -c 'select count(*) from pgbench_history'; }
has_passed() { (($(history) > $1)); }
serve() { # VOLUME [OPTION]
    on 1 run -d --name db --nodes 1 "${@:2}" --pull never --image postgres -v "$1:/data" -p 0.0.0.0:5432:5432
    eventually sql -c 'select 1'
}
back_up() { # VOLUME [OPTION]: replaces the server with an archive of it
    local load
    pgbench -n -c 4 -T 600 >/dev/null 2>&1 &
    load=$!
    eventually has_passed $(($(history) + 50))
    committed=$(history)
    on 2 volume backup "$1" -o "$1.tar" "${@:2}"
    eventually has_passed "$(history)"
    kill "$load"
    on 1 rm -f db
}
verify() {
    says 0 'automatic recovery in progress' on 1 logs db
    (($(history) >= committed)) || die "$committed transactions were committed before the backup, and $(history) are there"
    prints t sql -c 'select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)'
    prints '' pg_amcheck --heapallindexed --parent-check postgres
}

on 1 volume create --copies 3 first
serve first
sql -c 'create extension amcheck'
pgbench -iq 2>/dev/null
back_up first --max-pause=0s
on 1 volume restore second -i first.tar
serve second
verify

if [ "$DVS_TEST_FULL" ]; then
    holds '.[0].mounts | any(.path == "/data" and .served_by == "kernel")' on 1 inspect db
    back_up second
    on 1 volume restore served -i second.tar
    serve served --file-server
    verify
    back_up served --max-pause=0s
    mv served.tar second.tar
else
    on 1 rm -f db
    on 1 volume create small
    tar -xf first.tar -C "$top/state1/volumes/small" ./PG_VERSION ./global
    on 2 volume backup small -o second.tar
fi
says 125 'exists already' on 3 volume restore first -i second.tar
says 125 'node n1 has a volume second' on 3 volume restore second --copies 3 -i second.tar
head -c 100000 second.tar | says 125 'is cut' on 3 volume restore third --copies 3 -i -
prints 1 sh -c 'find "$0" -mindepth 1 -maxdepth 1 -type d | wc -l' "$top/state3/replicas"
on 3 volume restore third --copies 3 -i second.tar
prints 3 placement 2 third .in_sync
says 0 '3 copies compared, 0 repaired' on 2 fs check volume:third
on 1 volume backup -q third -o - | tar -tf - ./PG_VERSION
if [ "$DVS_TEST_FULL" ]; then
    serve third
    verify
fi
