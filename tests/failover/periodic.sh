# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# A NumPy computation and xz lose their home at instants that DVS_SEED chooses: ten times in a full run, otherwise twice.
python3 -c 'import numpy' 2>/dev/null || { echo 'SKIPPED: periodic checkpoints are tested with python3-numpy'; exit; }
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 3
provide_numpy
RANDOM=${DVS_SEED:-1} losses=2
[ -z "$DVS_TEST_FULL" ] || losses=10
export OPENBLAS_NUM_THREADS=1
periodic() { on 1 run -d --copies 3 --restart on-failure --checkpoint-every "${every:-1s}" -e OPENBLAS_NUM_THREADS --image numpy --name "$@" >/dev/null; }
inside() { on "$(home 1 "$1")" exec "$1" -- "${@:2}"; }
content() { on "$(home 1 "$1")" cp "$1:$2" - | tar -xO; }
starts() { content "$1" /data/starts | wc -l; }
has_recent_checkpoint() { placement 1 "$1" '.checkpoint.age_seconds | . != null and . < 3'; }
lose_home() { # CONTAINER...: all on one host
    local name old
    old=$(home 1 "$1")
    for name; do [ "$(home 1 "$name")" = "$old" ] || on 1 migrate "$name" --to "n$old" >/dev/null; done
    for name; do eventually "${ready:-has_recent_checkpoint}" "$name"; done
    sleep "$((RANDOM % 2)).$((RANDOM % 100))"
    pull_plug "$old"
    for name; do await_failover "$(next "$old")" "$name" "$old"; done
    boot "$old"
    await_cluster
    eventually holds 'all(.state == "healthy")' on 1 copies ls --json
}
end() { inside "$1" touch /enough; [ "$(on 1 wait "$1")" = 0 ] || die "$1 failed: $(on 1 logs "$1" 2>&1)"; }
is_undisturbed() { # CONTAINER: its result is that of a run without dvs
    local result
    end "$1"
    result=$(content "$1" /result)
    mkdir "native-$1"
    prints "$result" env -C "native-$1" python3 "$here/../failover/compute.py" . "${result% *}"
}

echo '== refusals'
says 125 'give --nodes 1' periodic wide --nodes 2 -- true
says 125 '1s or more' on 1 run -d --copies 3 --checkpoint-every 10ms --image numpy -- true
says 125 'remove --publish-everywhere' periodic wide --nodes 1 -p 80:80 --publish-everywhere -- true

echo '== the results of undisturbed runs'
periodic numpy -v work:/data -- sh -c 'python3 /compute.py /data >/result'
periodic xz --tmpfs /scratch -- sh -c 'exec 5>/scratch/gone; rm /scratch/gone; mkdir -p /data; echo >>/data/starts; i=0
    until [ -e /enough ]; do seq $((i + 1)) $((i += 3000)); echo $i >/count; sleep 0.05; done | /usr/bin/xz -1 >/numbers.xz'
eventually inside numpy test -e /data/step
for ((loss = 0; loss < losses; loss++)); do lose_home numpy xz; done
eventually has_recent_checkpoint numpy
says 0 'checkpoint' on "$(home 1 numpy)" ls
says 0 'dvs_checkpoint_age_seconds{name="numpy"' on "$(home 1 numpy)" metrics
prints '1 1' eval 'starts numpy; starts xz'
is_undisturbed numpy
end xz
count=$(content xz /count) # A stopped container takes one dvs cp at a time.
cmp <(content xz /numbers.xz) <(seq "$count" | xz -1)
on 1 rm numpy xz >/dev/null

echo '== after a sync, only --rollback goes back; a refused checkpoint leaves the last one'
every=1h periodic syncing -v syncing-data:/data -- sh -c 'python3 /compute.py /data sync >/result'
periodic rolling -v rolling-data:/data --rollback -- sh -c 'python3 /compute.py /data sync >/result'
periodic refused -v refused-data:/data -- sh -c 'python3 /compute.py /data >/result &
    until [ -e /enough ]; do if [ -e /refuse ]; then python3 -c "$0"; fi; sleep 0.1; done; wait' \
    'import os, socket, time
inside, outside = socket.socketpair()
socket.send_fds(inside, [b"x"], [0])
while os.path.exists("/refuse"): time.sleep(0.1)'
for name in syncing rolling refused; do eventually inside $name test -e /data/step; done
eventually has_recent_checkpoint refused
inside refused touch /refuse
is_ready() {
    case $1 in
        refused) placement 1 "$1" '.checkpoint | .error != null and .age_seconds > 2' ;;
        syncing) placement 1 "$1" '.checkpoint.age_seconds > 2' ;;
        *) has_recent_checkpoint "$1" ;;
    esac
}
eventually is_ready refused
says 0 'checkpoints of container refused' on 1 copies ls
ready=is_ready lose_home refused syncing rolling
prints '2 1 1' eval 'starts syncing; starts rolling; starts refused'
says 0 'has synced files since' on "$(home 1 syncing)" events --since 1h --until 0s
inside refused rm -f /refuse
for name in syncing rolling refused; do is_undisturbed $name; done
on 1 fs check volume:rolling-data rolling
on 1 rm syncing rolling refused >/dev/null

echo '== a backup that returns gets a checkpoint before the interval ends'
every=1h periodic rare -- sleep 1000
is_old() { placement 1 rare '.checkpoint.age_seconds > 3'; }
eventually is_old
pull_plug 3
rm -r "$top/state3/replicas/$(placement 1 rare .id)"/{position,periodic-1} # A real reboot voids both.
eventually placement 1 rare '.in_sync == 2'
boot 3
eventually has_recent_checkpoint rare

echo '== the backup that has a checkpoint takes over'
rm -r "$top/state2/replicas/$(placement 1 rare .id)/periodic-1"
pull_plug 1
await_failover 2 rare 1
prints 3 home 2 rare
says 0 checkpoint_time on 3 events --since 1h --until 0s --filter container=rare
boot 1
await_cluster

echo "== SQLite's write-ahead log takes its first page of a replicated volume under a lock"
on 1 run --nodes 1 --image numpy -v work:/data -- timeout 60 python3 -c 'import sqlite3
sqlite3.connect("/data/db").executescript("pragma journal_mode=wal; pragma synchronous=off; create table t(a); insert into t values(1)")'
