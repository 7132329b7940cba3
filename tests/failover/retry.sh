# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# With --retry-lost, jobs outlive a host, and the copy on a host that is cut off writes nothing more.
. "$here/../failover/hosts.sh"
make_cluster_with_default_lease 3

echo '== make and xargs lose a host'
cp "$here/../failover/retry-jobs.sh" .
sh retry-jobs.sh prepare
on 1 run --name build --place spread --retry-lost 1 -- sh retry-jobs.sh run 2>errors &
build=$!
has_started() { [ "$(cat started/* | wc -l)" = 8 ]; }
eventually has_started
cable 3 down
unplugged=${EPOCHREALTIME/./}
eventually grep -q 'node n3 was lost' errors
echo "the loss was known after $(((${EPOCHREALTIME/./} - unplugged) / 1000)) ms"
touch go
wait $build || die "the build failed: $(cat errors)"
sh retry-jobs.sh check
cable 3 up
await_cluster

echo "== a daemon's absence loses no node, and a host that is cut off cannot write"
job='echo >>attempts; attempt=$(wc -l <attempts); until [ -e stop ]; do echo $attempt >>log; done'
on 1 run --name writer --on n1,n2 --place spread --retry-lost 1 -- sh -c 'sh -c "$0"; exit $?' "$job" 2>errors &
writer=$!
eventually test -s log
signal 2 STOP dvs-n2
eventually holds '.hosts[] | select(.node == "n2") | .state == "lost"' on 1 cluster status --json
signal 2 CONT dvs-n2
await_cluster
prints 1 uniq log
isolate 2 add
eventually grep -q 2 log
isolate 2 delete
eventually holds 'length == 0' on 2 ps --json
touch stop
wait $writer || die "the writer failed: $(cat errors)"
prints '1 2' uniq log
