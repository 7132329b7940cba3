# shellcheck shell=bash source=/dev/null disable=SC2154 # run sets here and top.
# The daemons of release e8034d70 are replaced without a drain. Its shims go on, and its journals are taken over.
. "$here/../upgrade/common.sh"
start_job
on 1 run -d --name single --nodes 1 --image job -- sleep 1000
on 1 exec single -- sh -c 'echo written >/note'
pid=$(on 1 exec single -- pidof sleep)
for host in 3 1 2; do
    upgrade $host
    check_job 1 2 3
done
await_latest_level
prints "written $pid" on 1 exec single -- sh -c 'cat /note; pidof sleep'
prints 0 query '.[0].restarts' on 1 inspect single

echo '== the old shims take in a new host, and hand over their home'
install_dvs 4 /run/dvs-binary
join 4 1
check_job 1 2 3 4
while_job_waits on 1 migrate job --to n4
check_job 1 2 3 4
finish_job
