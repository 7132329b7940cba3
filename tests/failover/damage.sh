# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Power cuts after which a disk is restored or damaged. The intact copies win, and stay in sync while they catch up.
. "$here/../failover/hosts.sh"
. "$here/../failover/disks.sh"
make_base
make_cluster_with_disks 3
provide base
on 1 volume create --copies 2 pair
on 1 run -d --name db --copies 3 --restart always --stop-timeout 0 --image base -v data:/data -w /data -- sleep 1000
in_db() { on 2 exec db -- sh -ec "$1"; }
declare -A roots
for name in data pair; do roots[$name]=replicas/$(placement 1 "$name" .id)/files/root; done
file() { echo "$top/state$1/${roots[$2]}/$3"; } # HOST VOLUME NAME
recovered() { recovered_after 1 2 3; }
recovered_after() { # HOST...: which are off
    power_on "$@" >/dev/null
    eventually in_db 'touch alive; sync alive'
    eventually holds 'all(.state == "healthy" and .home != null)' on 2 copies ls --json
    await_cluster
}
everywhere() { for host in 1 2 3; do eventually grep -qx "$2" "$(file "$host" data "$1")"; done; } # NAME CONTENT

echo '== the home is restored from a snapshot of the same epoch'
in_db 'echo monday >orders; echo old >archive; mkdir many; cd many; seq 300 | xargs touch; sync -f .'
old=$(home 2 db)
snapshot_disk "$old"
in_db 'echo friday >orders; sync orders'
power_off 1 2 3
restore_disk "$old"
recovered
prints friday in_db 'cat orders'
everywhere orders friday

echo '== the home loses a recent file, and a backup has a damaged old one'
in_db 'sync -f .; echo paid >recent; sync recent .'
old=$(home 2 db)
power_off 1 2 3
attach_disk "$old" && rm "$(file "$old" data recent)"
attach_disk "$(next "$old")" && echo bad >"$(file "$(next "$old")" data archive)"
recovered
prints 'paid old' in_db 'cat recent archive'
everywhere recent paid
everywhere archive old

echo '== the home loses a file outside the dirty regions'
in_db 'sync -f .'
old=$(home 2 db)
power_off 1 2 3
attach_disk "$old" && rm "$(file "$old" data archive)"
recovered
eventually in_db 'grep -qx old archive'
everywhere archive old

echo '== two copies disagree, so the overwritten version is set aside'
on 1 run --nodes 1 --image base -v pair:/pair -- sh -c 'echo paid >/pair/orders; sync /pair/orders /pair'
read -r first second <<<"$(placement 1 pair '[.nodes[].node[1:]] | join(" ")')"
power_off 1 2 3
attach_disk "$first" && echo junk >"$(file "$first" pair orders)"
recovered
eventually cmp "$(file "$first" pair orders)" "$(file "$second" pair orders)"
aside=$(placement 3 pair '.set_aside[0].path')
prints 'junk paid' sort "$(file "$first" pair orders)" "$aside"/*-orders
says 0 "has set aside its version in $aside" on 3 copies ls

echo '== a rebooted copy waits for a second one'
in_pair() { on "$first" run --nodes 1 --pull never --image base -v pair:/pair -w /pair -- sh -ec "$1"; }
reboot_without_second() {
    power_off "$first" "$second"
    power_on "$first" >/dev/null
    eventually placement "$first" pair ".state == \"unavailable\" and .home == \"n$first\""
}
in_pair 'echo monday >day; sync day .'
reboot_without_second
says 125 "bring n$second back" in_pair 'cat day'
says 0 'waits for a second copy' on "$first" copies ls
power_on "$second" >/dev/null
eventually in_pair 'grep -x monday day; echo friday >day; sync day'
await_healthy "$first" pair
reboot_without_second
on "$first" copies promote volume:pair --to "n$first" --force
eventually in_pair 'grep -x friday day'
recovered_after "$second"
says 0 'has set aside in' on 1 node drain --migrate "$(placement 1 pair '.set_aside[0].node')"
on 1 node resume n1 n2 n3 >/dev/null
await_cluster

echo '== the home dies while the copies catch up over a slow link'
in_db 'head -c 2000000 /dev/urandom >large; sync large .'
sum=$(in_db 'md5sum large')
await_healthy 2 data
old=$(home 2 db) other=$(next "$old")
# The edits below stand for writes, so the file must be dirty. No checkpoint follows another within 5 s.
in_db 'date >alive; sync -f .; dd if=large of=large bs=1 count=1 conv=notrunc,fsync 2>/dev/null'
power_off 1 2 3
# A write that has reached only the home's disk.
attach_disk "$old" && head -c 2000000 /dev/urandom >>"$(file "$old" data large)"
attach_disk "$other" && head -c 1000 /dev/urandom >>"$(file "$other" data large)"
at "$old" tc qdisc add dev eth0 root tbf rate 2mbit burst 16k latency 200ms
power_on 1 2 3 >/dev/null
is_patching() { compgen -G "$top/state?/${roots[data]}/../../redo.new" || in_db true; }
eventually is_patching
prints 3 placement "$other" data .in_sync
power_off "$old"
await_failover "$other" db "$old"
eventually on "$other" exec db -- true
prints "${sum% *}-" on "$other" exec db -- sh -c 'head -c 2000000 large | md5sum | sed "s/ -/-/"'
