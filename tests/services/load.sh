# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# nginx under wrk, through scaling, updates, a drain, and the loss of a host, of the leader and of the majority.
. "$here/../services/common.sh"
service create --name web --replicas 3 -p 8080:80 --update-monitor 200ms --drain-timeout 1h --image web
start_load 1 2 3

echo '== scaling'
on 2 service scale web=5
on 3 service scale web=1

echo '== an update lets a connection finish'
exec 5<>/dev/tcp/10.77.0.2/8080
on 2 service update -d --env-add VERSION=2 --env-add PORT=81 --publish-rm 80 --publish-add 8080:81 web
eventually holds 'any(.state == "stopping" and .connections == 1)' service ps web --json
prints 2 distinct 2:8080 2
printf 'GET / HTTP/1.0\r\n\r\n' >&5
prints 1 sed -n 's/^web-.* //p' <&5
exec 5>&-
service scale web=3

echo '== versions that fail are rolled back'
says 1 'rolled back: web-' service update web -- false
says 1 'became unhealthy' service update -e VERSION=bad --health-cmd false --health-interval 200ms --health-retries 1 web
says 1 'did not listen' service update --start-timeout 1s web -- sleep inf
prints 2 distinct 1:8080 2
on 3 service update -e VERSION=3 web
prints 3 distinct 1:8080 2
on 2 service rollback web
prints 2 distinct 1:8080 2

echo '== a drain'
on 1 node drain --migrate --wait n3 >/dev/null
prints '' running web 'select(.node == "n3")'
on 1 node resume n3 >/dev/null
service update --force web
prints 'n1 n2 n3' running web .node
stop_load

echo '== the leader dies in mid-update'
dead=$(leader)
asked=$(next "$dead") && third=$(next "$asked")
start_load "$asked" "$third"
service update -d -e VERSION=4 --update-monitor 2s web
eventually holds 'map(select(.state == "running").version) | unique | length == 2' service ps web --json
pull_plug "$dead"
for _ in 1 2 3; do get "$asked:8080"; done
await_service web '.converged and .update == "completed"'
eventually equals '' running web "select(.node == \"n$dead\")"
await_service web .converged
prints '1 2 3' running web .slot
prints 4 distinct "$third:8080" 2
# Each of wrk's three connections may have been on the dead host.
stop_load 3
boot "$dead"
eventually equals '[]' query . on "$dead" ls --json
prints 3 containers
eventually equals 4 distinct "$dead:8080" 2

echo '== without a majority'
pull_plug "$dead" && pull_plug "$third"
start_load "$asked"
says 125 'dvs cluster' service scale web=5
says 0 'may be out of date' service ls
stop_load
on "$asked" node restart --all >/dev/null
eventually get "$asked:8080"
prints 4 distinct "$asked:8080" 2
