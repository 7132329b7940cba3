# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Power cuts after which a disk is restored or damaged. The intact copies win, and stay in sync while they catch up.
. "$here/../failover/hosts.sh"
. "$here/../failover/disks.sh"
make_base
make_cluster_with_disks 3
provide base
on 1 run -d --name db --copies 3 --restart always --stop-timeout 0 --image base -v data:/data -w /data -- sleep 1000
in_db() { on 2 exec db -- sh -ec "$1"; }
root=replicas/$(placement 1 data .id)/files/root
file() { echo "$top/state$1/$root/$2"; } # HOST NAME
recovered() { # HOST...: which are off
    power_on "$@" >/dev/null
    eventually in_db 'touch alive; sync alive'
    eventually holds 'all(.state == "healthy" and .home != null)' on 2 copies ls --json
    await_cluster
}
everywhere() { for host in 1 2 3; do eventually grep -qx "$2" "$(file "$host" "$1")"; done; } # NAME CONTENT

echo '== the home is restored from a snapshot of the same epoch'
in_db 'echo monday >orders; echo old >archive; mkdir many; cd many; seq 300 | xargs touch; sync -f .'
old=$(home 2 db)
snapshot_disk "$old"
in_db 'echo friday >orders; sync orders'
power_off 1 2 3
restore_disk "$old"
recovered 1 2 3
prints friday in_db 'cat orders'
everywhere orders friday

echo '== the home loses a recent file, and a backup has a damaged old one'
in_db 'sync -f .; echo paid >recent; sync recent .'
old=$(home 2 db)
power_off 1 2 3
attach_disk "$old" && rm "$(file "$old" recent)"
attach_disk "$(next "$old")" && echo bad >"$(file "$(next "$old")" archive)"
recovered 1 2 3
prints 'paid old' in_db 'cat recent archive'
everywhere recent paid
everywhere archive old

echo '== the home loses a file outside the dirty regions'
in_db 'sync -f .'
old=$(home 2 db)
power_off 1 2 3
attach_disk "$old" && rm "$(file "$old" archive)"
recovered 1 2 3
eventually in_db 'grep -qx old archive'
everywhere archive old

echo '== the home has a damaged sector in a file that is being written, and each backup has other unsynced writes'
in_db 'seq 1000 >table; sync -f .; dd if=table of=table bs=1 count=1 conv=notrunc,fsync 2>/dev/null'
old=$(home 2 db) other=$(next "$old")
power_off 1 2 3
overwrite() { # HOST SECTOR...
    attach_disk "$1"
    for sector in "${@:2}"; do echo junk | dd of="$(file "$1" table)" bs=512 seek="$sector" conv=notrunc status=none; done
}
overwrite "$old" 0
overwrite "$other" 1 2
overwrite "$(next "$other")" 3 4
recovered 1 2 3
in_db 'seq 1000 | cmp - table'

echo '== two disks are restored to the instant before the last sync, and the third host returns late'
in_db 'touch job; sync -f .; echo saturday >orders; rm job; sync orders .'
power_off 1 2 3
for host in 1 2 3; do attach_disk "$host"; rm -rf "$(file "$host" ../../set-aside)"; done
for host in 1 2; do echo friday | tee "$(file "$host" job)" >"$(file "$host" orders)"; done
cp "$(file 1 ../../generation)" "$(file 3 ../../generation)" # The power cut came before it was flushed.
power_on 1 2 >/dev/null
eventually in_db 'touch alive; sync alive'
recovered 3
aside=$(placement 2 data '.set_aside[] | select(.node == "n3").path')
prints saturday cat "$aside"/*-orders
says 0 $'/job\tnothing' cat "$aside/paths.txt"

echo '== the home dies while the copies catch up over a slow link'
in_db 'head -c 2000000 /dev/urandom >large; sync large .'
sum=$(in_db 'md5sum large')
await_healthy 2 data
old=$(home 2 db) other=$(next "$old")
# The edits below stand for writes, so the file must be dirty. No checkpoint follows another within 5 s.
in_db 'date >alive; sync -f .; dd if=large of=large bs=1 count=1 conv=notrunc,fsync 2>/dev/null'
power_off 1 2 3
# A write that has reached only the home's disk.
attach_disk "$old" && head -c 2000000 /dev/urandom >>"$(file "$old" large)"
attach_disk "$other" && head -c 1000 /dev/urandom >>"$(file "$other" large)"
at "$old" tc qdisc add dev eth0 root tbf rate 2mbit burst 16k latency 200ms
power_on 1 2 3 >/dev/null
is_patching() { compgen -G "$top/state?/$root/../../redo.new" || in_db true; }
eventually is_patching
prints 3 placement "$other" data .in_sync
power_off "$old"
await_failover "$other" db "$old"
eventually on "$other" exec db -- true
prints "${sum% *}-" on "$other" exec db -- sh -c 'head -c 2000000 large | md5sum | sed "s/ -/-/"'
