# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# A User-Mode Linux guest writes to ext4 on a replicated disk, and loses its host with that host's copy.
command -v linux.uml >/dev/null || { echo 'SKIPPED: the replicated disk needs user-mode-linux'; exit; }
. "$here/../failover/hosts.sh"
make_cluster_with_default_lease 3
on 1 volume create --copies 3 disk
guest() { on "$1" run --vos uml --nodes 1 --disk disk:64m -- sh -ec "$2"; }
guest 1 'mkfs.ext4 -q /dev/ubda; mount /dev/ubda /mnt; cd /mnt
    for n in $(seq 1000); do dd if=/dev/urandom of=$n bs=20k count=1 conv=fsync status=none; md5sum $n; done' >written 2>/dev/null &
eventually grep -q ' 20$' written
pull_plug 1
wipe 1
wait
guest 2 "mount /dev/ubda /mnt; env -C /mnt md5sum --quiet -c $PWD/written; umount /mnt; e2fsck -fn /dev/ubda"
boot 1
await_healthy 2 disk
says 0 '3 copies compared, 0 repaired' on 1 fs check volume:disk
