# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Power cuts with two copies, where no majority can say which one is intact.
. "$here/../failover/hosts.sh"
. "$here/../failover/disks.sh"
make_base
make_cluster_with_disks 3
provide base
on 1 volume create --copies 2 pair
root=replicas/$(placement 1 pair .id)/files/root
file() { echo "$top/state$1/$root/$2"; } # HOST NAME
recovered_after() { # HOST...: which are off
    power_on "$@" >/dev/null
    eventually holds 'all(.state == "healthy" and .home != null)' on 2 copies ls --json
    await_cluster
}

echo '== two copies disagree, so the overwritten version is set aside'
on 1 run --nodes 1 --pull never --image base -v pair:/pair -- sh -c 'echo paid >/pair/orders; sync /pair/orders /pair'
read -r first second <<<"$(placement 1 pair '[.nodes[].node[1:]] | join(" ")')"
power_off 1 2 3
attach_disk "$first" && echo junk >"$(file "$first" orders)"
recovered_after 1 2 3
eventually cmp "$(file "$first" orders)" "$(file "$second" orders)"
aside=$(placement 3 pair '.set_aside[0].path')
prints 'junk paid' sort "$(file "$first" orders)" "$aside"/*-orders
says 0 "has set aside its version in $aside" on 3 copies ls
says 0 "has set aside its version in $aside" on 3 doctor --cluster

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
