# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# A busy host is not lost, and a lost host brings its logs back.
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 3
provide base
on 1 run -d --name db --copies 3 --restart always --stop-timeout 0 --pull never --image base -v data:/data -- \
    sh -c 'echo >>/data/starts; sync /data/starts; echo "run $(wc -l </data/starts)"; while :; do date >>/data/log; sync /data/log; sleep 0.5; done' >/dev/null
await_healthy 1 db
has_logs() { [ "$(on "$1" logs db | xargs)" = "$2" ]; }
eventually has_logs 1 'run 1'

echo '== busy programs beside the daemons'
# A busy loop competes with a daemon only in its scheduling group, which is its session or else its cgroup.
for _ in $(seq $((32 * $(nproc)))); do timeout 15 sh -c 'while :; do :; done' & busy+=($!); done
wait "${busy[@]}" || true
prints 1 on 1 exec db -- sh -c 'wc -l </data/starts'

echo '== logs after a fail-over'
old=$(home 1 db) other=$(next "$old")
pull_plug "$old"
await_failover "$other" db "$old"
eventually has_logs "$other" 'run 2'
boot "$old"
eventually has_logs "$other" 'run 1 run 2'
