# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# A replicated container's life: refusals, names, the loss of its shim and of its home, and a compose project.
. "$here/../failover/hosts.sh"
make_base
says 125 'needs a cluster of 3 hosts' dvs volume create --copies 2 early
make_cluster_with_default_lease 3
provide base

echo '== refusals'
says 125 'give --image REF' on 1 run -d --copies 3 -- true
says 125 'use a volume' on 1 run -d --copies 3 --image base -v "$PWD:/mnt" -- true
says 125 'dvs node add' on 1 run -d --copies 4 --image base -- true
says 125 'cannot be fenced' on 1 run -d --copies 3 --network host --image base -- true
says 125 'from 1 to 5' on 1 run -d --copies 0 --image base -- true
on 2 volume create plain
says 125 'on this host only' on 2 run -d --copies 3 --image base -v plain:/mnt -- true
says 125 'node n2 has a volume plain' on 1 volume create --copies 2 plain
says 127 missing on 1 run -d --copies 3 --image base --mount target=/anonymous -- missing
prints '[]' query . on 1 copies ls --json

echo '== names hold on every host'
on 1 run -d --name site --copies 3 --restart on-failure --image base --network shop -p 0.0.0.0:8080:80 --publish-everywhere \
    -v pages:/home/app -- httpd -f -h /home/app
on 3 rename site web
says 0 'stays stopped' on 1 run -d --name once --copies 2 --image base -- sleep 1000
on 1 run -d --name stopped --copies 2 --restart always --image base -- sleep 1000
on 2 stop stopped
echo copied >file && on 3 cp file stopped:/copied
on 3 run -d --name client --nodes 1 --image base --network shop -- sleep 1000
says 125 'already has a replicated container web' on 3 run -d --name web --image base -- true
says 125 'node n3 has a container client' on 1 run -d --name client --copies 2 --image base -- true
says 125 'copy of a replicated container' on 2 rmi base
on 2 exec web -- sh -ec 'rm -r /srv/old; echo new >>/srv/gone; echo hello >/home/app/index.html; chmod 0 /home/app/seed; sync /srv /srv/gone /home/app/*'
says 0 '(3/3 copies' on 2 ls

echo '== its shim dies'
signal 1 KILL dvs-shim
eventually holds '.[0] | .restarts == 1 and .state == "running"' on 2 inspect web
await_healthy 2 web && await_healthy 2 pages
on 2 start once && await_healthy 2 once
address() { on 3 exec client -- sh -c 'nslookup -type=a web | grep "Address: "'; }
before=$(address)

echo '== its home is lost'
pull_plug 1
await_failover 2 web 1
for host in 2 3; do
    eventually curl -sf "10.77.0.$host:8080"
    prints hello curl -sS "10.77.0.$host:8080"
done
prints hello on 3 exec client -- wget -qO- web
prints "$before" address
prints 'gone old new old 999:0' on 3 exec web -- sh -c 'ls /srv; cat /srv/gone /home/app/seed; stat -c %u:%a /home/app/seed'
eventually holds '.[0] | .state == "exited" and .error == "its home, node n1, was lost"' on 3 inspect once
eventually holds '.[0].state == "exited"' on 3 inspect stopped
on 3 start stopped
prints copied on 2 exec stopped -- cat /copied
says 0 '(2/3 copies, degraded' on 2 ls
prints '["degraded","degraded"]' query '.[0].copies | map(.state)' on 2 inspect web
says 0 'dvs_copies_in_sync{kind="container",name="web"} 2' on 3 metrics
says 0 'dvs_copy_lag_bytes{kind="volume",name="pages"' on "$(home 2 web)" metrics
for event in failover state=degraded; do says 0 $event on "$(home 2 web)" events --since 1h --until 0s; done

echo '== the former home returns as a backup'
# The port opens while the host is still joining the container. Even its first client must get an answer.
first_answer() {
    local limit=$((SECONDS + 90))
    until { exec 3<>/dev/tcp/10.77.0.1/8080; } 2>/dev/null; do ((SECONDS < limit)) || return; sleep 0.005; done
    printf 'GET / HTTP/1.0\r\n\r\n' >&3
    timeout 60 tail -n 1 <&3
}
boot 1
prints hello first_answer
await_healthy 2 web && await_healthy 2 pages
says 0 '3 copies compared, 0 repaired, 0 still different' on 1 fs check web
says 125 'shared with' on 1 volume rm pages
on 3 rm -f web once stopped client
on 1 volume rm pages

echo '== compose'
echo '{name: shop, volumes: {data: }, services: {db: {image: base, copies: 3, restart: always, command: sleep 1000, volumes: ["data:/data"]}}}' >compose.yaml
on 1 up
prints '[["shop-db",3],["shop_data",3]]' query 'map([.name, .in_sync])' on 2 copies ls --json
on 3 migrate shop-db --to n2
prints 'keep shop-db' on 1 up
on 1 down -v
eventually sh -c '[ -z "$(find "$0"/state?/replicas -mindepth 1)" ]' "$top"
