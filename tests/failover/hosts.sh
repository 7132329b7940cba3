# shellcheck shell=bash source=/dev/null disable=SC2154 # The caller sets here and top.
# A cluster on the hosts of tests/hosts.sh, its faults and its images, for the scenarios of tests/images/run.
. "$here/../hosts.sh"

# Its lease is long, so that a busy machine causes no fail-over.
make_cluster() { # COUNT
    make_cluster_with_default_lease "$1"
    on 1 cluster update --lost-after 1m >/dev/null
    local host
    for host in $(seq "$1"); do eventually holds '.lease_seconds > 30' on "$host" cluster status --json; done
}
# For scenarios that wait until a host is declared lost.
make_cluster_with_default_lease() { # COUNT
    export DVS_LOG=info
    make_hosts "$1"
    start_nodes
    await_cluster
}
await_cluster() {
    local host
    eventually holds '.warnings == [] and (.voters | length) >= 3 and all(.hosts[]; .state == "live")' on 1 cluster status --json
    for host in $(seq "$host_count"); do eventually holds 'any and all(.reached)' on "$host" node ls --json; done
}
next() { echo $(($1 % host_count + 1)); }

# Faults. A host's processes are those in its namespace, which only the functions above enter.
pids() { ip netns pids "$1" | xargs -r ps -o pid=,comm= -p | awk -v name="${2:-.}" '$2 ~ name { print $1 }'; }
signal() { pids "$1" "${3:-}" | xargs -r kill "-$2" 2>/dev/null || true; } # HOST SIGNAL [PATTERN]
# A shim that is killed during a checkpoint waits for its own file system, until the next dvs command aborts that.
free_shims() {
    local note
    for note in "$top/run$1"/trees/*; do
        note=${note##*/}
        if grep -qs request_wait_answer "/proc/${note%%.*}"/task/*/wchan; then on "$1" node stop --all >/dev/null 2>&1 || true; fi
    done
}
is_dead() { signal "$1" KILL; free_shims "$1"; [ -z "$(pids "$1")" ]; }
crash() {
    local victims
    signal "$1" STOP
    victims=$(pids "$1" | paste -sd '|')
    eventually is_dead "$1"
    # A real host takes its cgroups with it. Here other tests would report them as a leak. Each is named after its
    # keeper's pid, and can be removed once its processes have exited.
    for _ in {1..20}; do
        find /sys/fs/cgroup -ignore_readdir_race -regextype posix-extended -type d -regex ".*/dvs-[^/]*\.($victims)" -delete 2>/dev/null && break
        sleep 0.1
        free_shims "$1"
    done
}
pull_plug() { cable "$1" down; crash "$1"; }
wipe() { rm -rf "$top/state$1"/{replicas,kept,images}; }
boot() { cable "$1" up; on "$1" node start >/dev/null; }
# Cuts a host off from the others, but not from the caller.
isolate() { # HOST add|delete
    local other
    for other in $(seq "$host_count"); do ((other == $1)) || at "$1" ip route "$2" blackhole "10.77.0.$other"; done
}

# These take the host that is asked, and the name of a replicated container or volume.
placement() { on "$1" copies ls --json 2>/dev/null | jq -necr "input[] | select(.name == \"$2\") | $3"; }
home() { placement "$1" "$2" '.home[1:]'; }
await_healthy() { eventually placement "$1" "$2" '.state == "healthy" and .home != null'; }
await_running() { eventually holds '.[0].state == "running"' on "$1" inspect "$2"; }
await_failover() { eventually placement "$1" "$2" ".home != null and .home != \"n$3\""; await_running "$1" "$2"; } # ... FORMER_HOME
folder() { echo "$top/state$1/replicas/$(placement "$1" "$2" .id)/files/root"; }

# Images, which only host 1 gets.
provide() { DVS_RUN_DIR=$top/run1 DVS_STATE_DIR=$top/state1 load "$1" && rm -r "$1"; }
provide_redis() {
    take redis /usr/bin/redis-{server,cli}
    add_layer base redis redis
    umoci config --image oci:redis --config.volume /data --config.workingdir /data
    provide redis
}
provide_numpy() { # With the bytecode, because compiling it in a replicated container takes many seconds.
    take numpy /usr/bin/{python3,xz} "$(python3 -c 'import os; print(os.path.dirname(os.__file__))')"/{*.py,__pycache__,collections,ctypes,encodings,importlib,json,lib-dynload,logging,re,sqlite3,urllib} \
        /usr/lib/python3/dist-packages/numpy
    find numpy -name tests -prune -exec rm -r {} +
    cp "$here/../failover/compute.py" numpy
    add_layer base numpy numpy
    provide numpy
}
provide_postgres() {
    pg=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | tail -n 1) pg=${pg%/bin/initdb}
    take postgres "$pg"/bin/{postgres,initdb} "$pg"/lib/{plpgsql,dict_snowball,amcheck}.so "${pg/lib/share}" /usr/share/zoneinfo/UTC
    install -d -o 999 -m 700 postgres/data
    install /dev/stdin postgres/start <<'END'
#!/bin/sh -e
if [ ! -e /data/PG_VERSION ]; then
    initdb --no-sync --data-checksums -U postgres -A trust /data
    echo 'host all all all trust' >>/data/pg_hba.conf
    sync -f /data
fi
exec postgres -D /data -h 0.0.0.0 -k '' -c recovery_init_sync_method=syncfs
END
    add_layer base postgres postgres
    umoci config --image oci:postgres --config.cmd /start --config.user app --config.stopsignal SIGINT --config.env "PATH=$pg/bin:/bin"
    provide postgres
    export PATH=$pg/bin:$PATH PGUSER=postgres PGCONNECT_TIMEOUT=2
}

# After a failure: prints the end of each log, and undoes what would hinder the clean-up.
show_hosts() {
    local host
    for host in $(seq "${host_count:-0}"); do
        signal "$host" CONT
        tail -vn 30 "$top/run$host/nodes/n$host/log" || true
        umount -l "$top/state$host/replicas" 2>/dev/null || true
    done >&2
}
