# shellcheck shell=bash source=/dev/null disable=SC2154 # run sets here and top.
# A backup whose disk fails to write back is not in sync, although its cache has the data.
. "$here/../failover/hosts.sh"
. "$here/../failover/disks.sh"
make_base
make_cluster 3
provide base
# A thin disk: its writes fail when the tmpfs below it is full.
mkdir -p thin "$top/state3/replicas" && mount -t tmpfs -o size=96m none thin
truncate -s 256M thin/disk && mkfs.ext4 -q -E lazy_itable_init=0,nodiscard -O ^has_journal -e continue thin/disk
mount -o loop thin/disk "$top/state3/replicas"
on 1 run -d --name db --copies 3 --stop-timeout 0 --pull never --image base -v data:/data -w /data -- sleep 1000 >/dev/null
in_db() { on 1 exec db -- sh -ec "$1"; }
await_healthy 1 data
copy=$top/state3/replicas/$(placement 1 data .id)/files/root

cat /dev/zero >thin/ballast 2>/dev/null || true
in_db 'head -c 4000000 /dev/urandom >orders; sync -f orders'
eventually placement 1 data '.in_sync == 2'
eventually grep 'the disk has lost writes' "$top/run3/nodes/n3/log"

echo '== the copy is made again, and is then on the disk'
rm thin/ballast
await_healthy 1 data
sum=$(in_db 'sync -f .; md5sum <orders')
prints "$sum" sh -c "dd if=$copy/orders iflag=direct bs=1M status=none | md5sum"
on 3 node stop --all --force >/dev/null
umount -l "$top/state3/replicas" thin
