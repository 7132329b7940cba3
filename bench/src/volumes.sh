# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# A scenario for tests/images/run: detached containers of one node with a volume, beside podman. $4 is the number of
# rounds, and $5 the repository for git.
rounds=$4
. "$here/../failover/hosts.sh"
. "$here/../../bench/src/scenario.sh"
for tool in podman crun git sqlite3 redis-server; do
    command -v $tool >/dev/null || { echo "SKIPPED: the volume rows need $tool"; return; }
done
# Podman keeps a cache and locks here. crun refuses a hybrid cgroup layout even when it manages none.
mount -t tmpfs none /var/lib
mount -t tmpfs none /dev/shm
[ ! -d /sys/fs/cgroup/unified ] || umount /sys/fs/cgroup/unified
podman=(podman --root "$top/containers" --runroot /run/containers --storage-driver overlay --runtime crun
    --cgroup-manager cgroupfs --events-backend none)
ways=(native podman dvs 'dvs --file-server')

make_base
pg=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
take tools /usr/bin/{bash,git,grep,tar,sqlite3,redis-server} "$pg"/{postgres,initdb,pg_ctl,pgbench} \
    "${pg%/bin}"/lib/{plpgsql,dict_snowball}.so "$(dirname "${pg/lib/share}")" /usr/share/zoneinfo/UTC
add_layer base tools tools
umoci config --image oci:tools --config.env "PATH=$pg:/usr/bin:/bin"
load tools
rm -r tools
"${podman[@]}" load -q <tools.tar >/dev/null
dvs node start >/dev/null
dvs volume create data >/dev/null
data=$DVS_STATE_DIR/volumes/data
cp -a "$5/repository" "$5/tree.tar" "$data"
chmod 777 "$data"
mount --bind "$data" /mnt

start() { # WAY NAME COMMAND...
    # shellcheck disable=SC2086 # The way has the options.
    case $1 in
        podman) "${podman[@]}" run -d --name "$2" --pull never --network none --cgroups disabled --ulimit host \
            -v "$data:/data" tools "${@:3}" ;;
        dvs*) dvs run -d --name "$2" ${1#dvs} --nodes 1 --pull never -v data:/data --image tools -- "${@:3}" ;;
    esac >/dev/null
}
remove() { case $1 in podman) "${podman[@]}" rm -f -t 0 "${@:2}" ;; dvs*) dvs rm -f "${@:2}" ;; esac >/dev/null; }
within() { # WAY UID SCRIPT
    case $1 in
        native) (cd /mnt && PATH=$pg:$PATH setpriv --reuid "$2" bash -ec "$3") ;;
        podman) "${podman[@]}" exec -u "$2" -w /data it bash -ec "$3" ;;
        *) dvs exec -u "$2" -w /data it bash -ec "$3" ;;
    esac </dev/null
}
first_run() { # WAY FIGURE COMMAND
    start "$1" it sleep inf
    within "$1" 0 "$(declare -f milliseconds); milliseconds $3" | as "$1" "$2"
    remove "$1" it
}
pgbench_in() { # WAY
    local user=999
    [ "$1" != native ] || user=$(id -u postgres)
    start "$1" it sleep inf
    within "$1" "$user" 'export PGHOST=/tmp PGPORT=$((20000 + $$ % 10000)) PGUSER=postgres
        initdb --no-sync -U postgres -A trust db >/dev/null
        pg_ctl -s -D db -l db/log -o "-k /tmp -h \"\"" start
        pgbench -iq -s 4 2>/dev/null
        pgbench -n -c 4 -t 1000 | sed -n "s/^tps = \([0-9.]*\).*/\1/p"
        pg_ctl -s -D db -m immediate stop' | awk '{ print 1e6 / $1 }' | as "$1" pgbench
    remove "$1" it
}
pss() { cat /proc/[0-9]*/smaps_rollup 2>/dev/null | awk '/^Pss:/ { sum += $2 } END { print sum / 1000 }' || true; }
replicas() { # WAY
    local before names=(replica{1..20}) name
    sleep 3 # Podman's cleanup processes outlive its rm, and would count as memory that the replicas have freed.
    before=$(pss)
    for name in "${names[@]}"; do start "$1" "$name" redis-server --save ''; done
    sleep 3
    awk "BEGIN { print $(pss) - $before }" | as "$1" replicas
    remove "$1" "${names[@]}"
}

for mode in delete wal; do
    { echo "pragma journal_mode=$mode; pragma synchronous=off; create table t(n);"
      seq 2000 | sed 's/.*/insert into t values (&); select count(*) from t where rowid = &;/'; } >"$data/$mode.sql"
done
for _ in $(seq "$rounds"); do
    for way in "${ways[@]}"; do
        rm -rf "$data"/{tree,db,*.db}
        first_run "$way" git 'git --no-optional-locks -C repository status --porcelain'
        first_run "$way" grep 'grep -rc --exclude-dir=.git file repository'
        first_run "$way" tar 'tar -xf tree.tar'
        for mode in delete wal; do first_run "$way" "sqlite $mode" "sqlite3 $mode.db '.read $mode.sql'"; done
        pgbench_in "$way"
    done
    for way in podman dvs; do replicas $way; done
done
! mountpoint -q "$top/containers/overlay" || umount -R "$top/containers/overlay"
