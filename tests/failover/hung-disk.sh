# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# The disk of a home fails, and that of the next home hangs. Both times the container fails over with its data.
. "$here/../failover/hosts.sh"
. "$here/../failover/disks.sh"
make_base
make_cluster_with_disks 3
provide base
on 1 run -d --name db --copies 3 --restart always --stop-timeout 0 --image base -v data:/data -- sleep 1000
on 1 exec db -- sh -c 'echo paid >/data/orders; sync /data/orders /data'

echo '== a failed disk'
shut_down_disks 1
await_failover 2 db 1
prints paid on 2 exec db -- cat /data/orders
power_off 1
power_on 1
await_cluster
await_healthy 2 db && await_healthy 2 data

echo '== a hung disk'
old=$(home 1 db)
hang_disk "$old"
on 1 exec db -- sh -c 'echo more >>/data/other; sync /data/other' >/dev/null 2>&1 &
await_failover 1 db "$old"
prints paid on 1 exec db -- sh -c 'touch /data/new; sync /data/new; cat /data/orders'
resume_disk "$old"
await_cluster
await_healthy 1 db && await_healthy 1 data
says 0 '3 copies compared, 0 repaired, 0 still different' on 1 fs check db
