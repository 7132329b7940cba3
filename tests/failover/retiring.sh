# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# The number of copies and its minimum, drains and removals that would lose a copy, and a successor that cannot start.
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 4
provide base
holders() { placement "$1" "$2" '[.nodes[].node] | join(" ")'; }
await_holders() { eventually placement "$1" "$2" "[.nodes[].node] == (\"$3\" | split(\" \")) and .state == \"healthy\""; }

echo '== the number of copies changes'
says 125 'more than --copies 2' on 1 volume create --copies 2 --min-copies 3 idle
on 1 volume create --copies 2 idle
on 1 volume create plain
says 125 'no replicated volume is called plain' on 1 volume update --copies 2 plain
says 125 'dvs node add' on 1 volume update --copies 5 idle
says 125 'from 2 to 5' on 1 volume update --copies 1 idle
on 1 run --nodes 1 --image base -v idle:/idle -- sh -c 'echo paid >/idle/orders; sync /idle/orders /idle'
on 1 run -d --name db --copies 2 --min-copies 2 --restart always --stop-timeout 0 --image base -v data:/data \
    -p 0.0.0.0:8080:80 -- httpd -f -h /data
prints '[2,2,1]' query 'sort_by(.name) | map(.min_copies)' on 3 copies ls --json
on 3 update --copies 3 db
await_holders 3 db 'n1 n2 n3'
await_holders 3 data 'n1 n2 n3'
on 4 volume update --copies 3 idle
await_holders 4 idle 'n1 n2 n3'
on 4 volume update --copies 2 idle
await_holders 4 idle 'n1 n2'

echo '== a drain moves copies, and refuses to leave none'
on 3 node drain --migrate --wait n1 n2 >/dev/null
prints 'n3 n4' placement 3 idle '[.nodes[] | select(.state == "in sync").node] | join(" ")'
prints paid cat "$(folder 4 idle)/orders"
on 3 node resume n1 n2 >/dev/null
on 3 node drain n1 n2 n3 n4 >/dev/null
on 3 stop db
says 125 'volume idle cannot leave node n4' on 3 node drain --migrate n4
on 3 node resume n1 n2 n3 n4 >/dev/null
on 3 start db

echo '== fsync waits for the minimum'
on 3 update --copies 4 --min-copies 4 db
says 125 'more than --copies 3' on 3 update --copies 3 db
await_holders 3 db 'n1 n2 n3 n4'
await_holders 3 data 'n1 n2 n3 n4'
old=$(home 3 db)
pull_plug 1
eventually placement 3 data '.in_sync == 3'
on 3 exec db -- sh -c 'echo hello >/data/index.html; touch /data/syncing; sync /data/index.html && touch /data/synced' &
eventually test -e "$(folder "$old" data)/syncing"
says 0 'fsync on volume data waits' on 3 copies ls
sleep 1
says 1 '' test -e "$(folder "$old" data)/synced"
boot 1
wait $!
prints 4 placement 3 data .in_sync
on 3 update --min-copies 1 db
await_healthy 3 db
await_cluster

echo '== a successor whose port is taken passes the container on'
free=$(((old + 2) % 4 + 1)) servers=()
for host in 1 2 3 4; do
    if ((host != old && host != free)); then nsenter "--net=/run/netns/$host" busybox httpd -f -p 8080 -h "$PWD" & servers+=($!); fi
done
# A drained host claims late, so another one is first.
on 3 node drain "n$free" >/dev/null
pull_plug "$old"
eventually placement "$free" db ".home != null and .home != \"n$old\""
on "$free" node resume "n$free" >/dev/null
eventually curl -sf "10.77.0.$free:8080/index.html"
kill "${servers[@]}"
boot "$old"
await_cluster

echo '== the host with the last current copy cannot be removed'
on 1 rm -f db
on 1 volume rm data
on 1 volume create --copies 2 last
prints 'n1 n2' holders 1 last
on 1 node drain n3 n4 >/dev/null
on 2 node stop --all --force >/dev/null
eventually placement 1 last '.in_sync == 1'
says 125 'node n1 has the last current copy of volume' on 3 node rm n1
