# shellcheck shell=bash source=/dev/null disable=SC2154 # run sets here and top.
# Two copies that differ in synced data wait for a user's choice.
. "$here/../failover/hosts.sh"
. "$here/../failover/disks.sh"
make_base
make_cluster_with_disks 3
provide base
on 1 run -d --name db --copies 2 --restart always --stop-timeout 0 --pull never --image base -v data:/data -w /data -- sleep 1000 >/dev/null
in_db() { on 1 exec db -- sh -ec "$1"; }
root=replicas/$(placement 1 data .id)/files/root
file() { echo "$top/state$1/$root/$2"; } # HOST NAME
in_db 'echo paid >orders; sync -f .'
# The next checkpoint takes the file out of the dirty regions.
sleep 6
in_db 'touch other; sync -f .'
first=$(home 1 data) second=$(placement 1 data "[.nodes[].node[1:]] - [\"$first\"] | .[0]")

echo '== an old file of the home is damaged'
power_off 1 2 3
attach_disk "$first" && echo junk >"$(file "$first" orders)"
power_on 1 2 3 >/dev/null
eventually placement 3 data '.state == "unavailable" and (.reason // "" | contains("differ in synced data (/orders)"))'
says 0 'dvs copies promote volume:data --to NODE --force' on 3 copies ls
prints 'junk paid' cat "$(file "$first" orders)" "$(file "$second" orders)"
says 125 db in_db true

echo '== the conflict outlasts a power cut'
power_off 1 2 3
power_on 1 2 3 >/dev/null
eventually placement 3 data '.reason // "" | contains("differ in synced data")'

echo '== one command chooses'
on 3 copies promote volume:data --to "n$second" --force
eventually in_db 'grep -x paid orders'
await_healthy 3 data
eventually grep -x paid "$(file "$first" orders)"

echo '== a check finds a tie while the volume is in use'
await_healthy 3 db
echo junk >"$(file "$(home 1 data)" orders)"
good=$(placement 1 data '[.nodes[].node] - [.home] | .[0]')
says 1 'differ in synced data (/orders)' on 1 fs check volume:data
eventually placement 3 data '.state == "unavailable"'
says 125 'dvs copies ls' on 1 fs check volume:data
on 3 copies promote volume:data --to "$good" --force
eventually in_db 'grep -x paid orders'
