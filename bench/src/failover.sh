# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # run sets here and top; some functions are passed by name.
# A scenario for tests/images/run, in a pid namespace of its own. $4 is the number of rounds, and $5 lists the parts.
rounds=$4 parts=$5
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 3
provide base
. "$here/../../bench/src/scenario.sh"

# PostgreSQL on port 5434, on a GlusterFS volume with three bricks and the options for databases.
start_gluster() {
    cp -r /var/lib/glusterd/groups groups
    for folder in /var/lib/glusterd /var/log/glusterfs; do mount -t tmpfs none $folder; done
    cp -r groups /var/lib/glusterd
    mkdir /run/mounted
    glusterd
    gluster volume create db replica 3 "10.77.0.100:$PWD/brick"{1,2,3} force
    gluster volume set db group db-workload
    gluster volume start db
    mount -t glusterfs 10.77.0.100:db /run/mounted
    install -d -o postgres /run/mounted/data
    runuser -u postgres -- initdb --no-sync --data-checksums -A trust /run/mounted/data
    echo 'host all all all trust' >>/run/mounted/data/pg_hba.conf
    at 1 runuser -u postgres -- pg_ctl start -D /run/mounted/data -l /dev/null -o "-h 0.0.0.0 -p 5434 -k ''"
}
database() {
    local ways=([1]='dvs, copies: 1' [3]='dvs, copies: 3')
    provide_postgres
    export PGHOST=10.77.0.1
    for copies in 1 3; do on 1 run -d --name db$copies --copies $copies --nodes 1 --restart always --image postgres -p 0.0.0.0:543$copies:5432; done
    if command -v glusterd >/dev/null; then ways[4]='GlusterFS, replica 3'; start_gluster >&2; else echo 'SKIPPED: the peer needs glusterfs-server'; fi
    for way in "${!ways[@]}"; do eventually pgbench -iq -s 10 -p "543$way"; done
    transaction() { pgbench -n -T 5 -p "543$way" "$@" | awk '$1 == "tps" { print 1e6 / $3 }'; }
    for _ in $(seq "$rounds"); do
        for way in "${!ways[@]}"; do
            sync
            for clients in 1 8; do transaction -c $clients | as "${ways[way]}" $clients; done
            transaction -c 8 --select-only | as "${ways[way]}" select
        done
    done
    on 1 rm -f db1 db3
    [ -z "${ways[4]:-}" ] || { runuser -u postgres -- pg_ctl stop -D /run/mounted/data; umount /run/mounted; gluster --mode=script volume stop db; } >&2
}

files() {
    for copies in 1 3; do on 1 run -d --name files$copies --copies $copies --nodes 1 --restart always --image base -- sleep inf; done
    for _ in $(seq "$rounds"); do
        for copies in 1 3; do
            milliseconds on 1 exec files$copies -- dd if=/dev/zero of=/file bs=1M count=512 conv=fsync | as "dvs, copies: $copies" write
            on 1 restart files$copies
            milliseconds on 1 exec files$copies -- dd if=/file of=/dev/null bs=1M | as "dvs, copies: $copies" read
            on 1 exec files$copies -- sh -c 'rm /file; sync /'
        done
    done
    tc qdisc add dev port3 root tbf rate 100mbit burst 256k latency 20ms
    on 1 exec files3 -- dd if=/dev/zero of=/file bs=1M count=256 conv=fsync
    placement 1 files3 '.state == "healthy"'
    for shim in $(pids 1 dvs-shim); do awk '$1 == "VmHWM:" { print $2 / 1000 }' "/proc/$shim/status"; done | sort -n | tail -n 1 | as 'dvs, copies: 3' memory
    tc qdisc del dev port3 root
    on 1 rm -f files1 files3
}

backup() {
    # Prints its longest write in milliseconds when the file "stop" appears.
    cat >writer.py <<'END'
import os, time
log, longest = os.open("/data/log", os.O_WRONLY | os.O_CREAT), 0.0
open("started", "w").close()
while not os.path.exists("stop"):
    began = time.monotonic()
    os.pwrite(log, bytes(4096), 0)
    os.fsync(log)
    longest = max(longest, time.monotonic() - began)
    time.sleep(0.005)
print(longest * 1000)
END
    longest_write() { # COMMAND...: while this runs
        on 1 run -d --name writer --nodes 1 -v "data$copies:/data" -- python3 writer.py >/dev/null
        eventually rm started
        "$@" >/dev/null
        touch stop
        on 1 wait writer >/dev/null
        on 1 logs writer
        on 1 rm writer >/dev/null
        rm stop
    }
    for copies in 1 3; do
        on 1 volume create --copies $copies data$copies
        on 1 run --nodes 1 -v data$copies:/data -- sh -c 'cd /data; head -c 1G /dev/urandom >large; seq 20000 | split -l 1 -a 4; sync -f .'
        for _ in $(seq "$rounds"); do
            longest_write sleep 3 | as "copies: $copies, no backup" stall
            longest_write at 1 time -f %Me-3 -o peak dvs volume backup -q data$copies -o - | as "copies: $copies, during a backup" stall
            as "dvs, copies: $copies" 'backup memory' <peak
        done
        on 1 volume rm data$copies
    done
}

loss() {
    on 1 run -d --name web --copies 3 --restart always --image base -p 0.0.0.0:8080:80 -- httpd -f -h /etc
    answers() { curl -sf "10.77.0.$1:8080/passwd"; }
    cut_and_wait() { cable "$old" down; until answers "$other" || answers "$(next "$other")"; do sleep 0.02; done; }
    for _ in $(seq "$rounds"); do
        for figure in loss 'leader loss'; do
            old=$(query '.leader[1:]' on 1 cluster status --json)
            [ "$figure" != loss ] || old=$(next "$old")
            other=$(next "$old")
            on 1 migrate web --to "n$old"
            sleep "1.$RANDOM"
            milliseconds cut_and_wait | as 'dvs, copies: 3' "$figure"
            crash "$old"
            boot "$old"
            await_cluster
            await_healthy 1 web
        done
    done
    on 1 rm -f web
}

move() {
    provide_redis
    for copies in 1 3; do
        on 1 run -d --name cache --copies $copies --nodes 1 --restart always --image redis -- redis-server --save '' --enable-debug-command yes
        old=1
        for size in small large; do
            eventually on "$old" exec cache -- redis-cli debug populate "$([ $size = large ] && echo 240000 || echo 0)" key 1000
            sync
            for _ in $(seq "$rounds"); do
                query '.freeze_microseconds / 1000' on "$old" migrate cache --to "n$(next "$old")" --json | as "dvs, copies: $copies" "$size move"
                old=$(next "$old")
            done
        done
        on "$old" rm -fv cache
    done
}

checkpoints() {
    # Fills 1 GB, then computes and writes 1,000 pages a second. It prints the microseconds that each unit of work has
    # taken over 30 s, and afterwards a line every 10 ms.
    cat >work.py <<'END'
import hashlib, random, time
memory, block = bytearray(b"x") * 10**9, bytes(100_000)
def work(seconds):
    began, units, writes = time.monotonic(), 0, 0
    while (spent := time.monotonic() - began) < seconds:
        hashlib.md5(block).digest()
        units += 1
        while writes < spent * 1000:
            memory[random.randrange(len(memory))] = writes % 256
            writes += 1
    return spent * 1e6 / units
work(15)
print(work(30), flush=True)
while True:
    work(0.01)
    print(time.time(), flush=True)
END
    provide_numpy
    cat >read-memory.py <<'END'
import mmap, sys, time
began = time.monotonic()
open(sys.argv[1], "rb", buffering=0).readinto(mmap.mmap(-1, 10**9, mmap.MAP_PRIVATE))
print((time.monotonic() - began) * 1000)
END
    start() { on "$old" run -d --name work --copies 3 --restart always --image numpy "$@" -- python3 -c "$(<work.py)" >/dev/null; sleep 45; }
    has_printed() { [ "$(on "$1" logs work)" ]; }
    first_line() { eventually has_printed "$1"; on "$1" logs work | sed -n 1p; }
    for _ in $(seq "$rounds"); do
        # The loss of the leader is measured separately.
        old=$(next "$(query '.leader[1:]' on 1 cluster status --json)")
        other=$(next "$old")
        start
        first_line "$old" | as 'dvs, no checkpoints' work
        on "$old" rm -f work
        start --checkpoint-every 10s
        first_line "$old" | as 'dvs, copies: 3' work
        sleep 15 # The next checkpoint follows that line.
        lost=$EPOCHREALTIME
        pull_plug "$old"
        await_failover "$other" work "$old"
        first_line "$other" | awk "{ print (\$1 - $lost) * 1000 }" | as 'dvs, copies: 3' resume
        boot "$old"
        await_cluster
        on "$old" rm -f work
        head -c 1000000000 /dev/zero >memory
        python3 -I read-memory.py memory | awk '{ print $1 + 4000 }' | as 'the lease and a bare copy' resume
        rm memory
    done
}

for part in $parts; do "$part"; done
