# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # jq has its own variables; run sets here and top.
# dvs doctor --cluster names a broken link, a lost host and a missing copy, and dvs node logs reads any host's log.
. "$here/../failover/hosts.sh"
make_cluster_with_default_lease 3
on 1 volume create --copies 3 data >/dev/null
finds() { on 1 doctor --cluster >report; (($? == $1)) && grep "$2" report; } # EXIT_CODE PATTERN

echo '== a healthy cluster'
eventually finds 0 '^ok  copies .*in sync (1 '
prints 'hosts certificates consensus links versions copies' awk '$1 == "ok" { print $2 }' report
holds '.healthy and .can_run' on 2 doctor --cluster --json
says 0 'node n3 serves at' on 1 node logs n3
prints 1 sh -c 'wc -l' < <(on 1 node logs -n 1)

echo '== a broken link'
at 2 ip route add blackhole 10.77.0.3
eventually finds 1 '^!!  links .*n2 and n3 cannot reach each other'
at 2 ip route delete blackhole 10.77.0.3

echo '== a lost host'
pull_plug 3
eventually finds 1 '^!!  copies .*2 of 3 copies in sync. The copy on n3 is lost'
grep -q '^!!  host .*On n3: It does not answer.*dvs node start' report || die "$(<report)"
grep -q '^!!  consensus .*dvs node rm n3' report || die "$(<report)"
says 125 'n3 is not reachable' on 1 run --nodes 3 -- true
says 0 'node n3 serves at' on 3 node logs
boot 3
eventually finds 0 'The cluster is healthy'
