# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# A busy host is not lost, and a lost host brings its logs back.
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 3
provide base
on 1 run -d --name db --copies 3 --restart always --stop-timeout 0 --pull never --image base -v data:/data -- \
    sh -c 'echo >>/data/starts; sync /data/starts; echo "run $(wc -l </data/starts)"; while :; do date >>/data/log; sync /data/log; sleep 0.5; done' >/dev/null
await_healthy 1 db
has_logs() { [ "$(on "$1" logs "$2" | xargs)" = "$3" ]; } # HOST NAME LINES
eventually has_logs 1 db 'run 1'

echo '== busy programs beside the daemons'
for _ in $(seq $((32 * $(nproc)))); do timeout 15 sh -c 'while :; do :; done' & busy+=($!); done
wait "${busy[@]}" || true
prints 1 on 1 exec db -- sh -c 'wc -l </data/starts'

echo '== daemons that stand still most of the time, as under a CPU quota'
throttle() { # HOST PAUSE
    local daemon end=$((SECONDS + 15))
    daemon=$(pids "$1" "^dvs-n$1")
    while ((SECONDS < end)); do kill -STOP "$daemon"; sleep "$2"; kill -CONT "$daemon"; sleep 0.02; done
}
busy=()
for host in 1 2 3; do throttle $host 0.2$host & busy+=($!); done
for job in "${busy[@]}"; do wait "$job"; done
prints 1 on 1 exec db -- sh -c 'wc -l </data/starts'

echo '== logs after a fail-over'
old=$(home 1 db) other=$(next "$old")
for name in a b c; do
    on "$old" run -d --name $name --copies 3 --restart always --stop-timeout 0 --pull never --image base -- sh -c 'echo up; exec sleep 1000' >/dev/null
    eventually has_logs "$old" $name up
done
pull_plug "$old"
await_failover "$other" db "$old"
eventually has_logs "$other" db 'run 2'
boot "$old"
eventually has_logs "$other" db 'run 1 run 2'
for name in a b c; do eventually has_logs "$other" $name 'up up'; done
eventually test ! -e "$top/state$old/stranded-logs"
