# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# Autoscaling, compose, and a service on a replicated volume.
. "$here/../services/common.sh"

echo '== from zero, by connections, and back'
service create --name web --replicas 0:3 --scale-connections 1:3 --scale-down-after 2s -p 8080:80 --network shop --image web
prints 0 containers
# Two replicas would be enough for six, if the first sample has seen only some of them.
for _ in {1..7}; do
    exec {socket}<>/dev/tcp/10.77.0.2/8080
    sockets+=("$socket")
done
await_service web '.running == 3'
for socket in "${sockets[@]}"; do
    printf 'GET / HTTP/1.0\r\n\r\n' >&"$socket"
    says 0 web- cat <&"$socket"
    exec {socket}>&-
done
await_service web '.desired == 0 and .converged'
says 0 web-1- on 3 run --nodes 1 --image base --network shop -- wget -qO- web
service rm web

echo '== by CPU'
service create --name busy --replicas 1:2 --reserve-cpu 0.05 --scale-down-after 2s --image base -- sleep inf
name=$(running busy .name)
on 1 exec -d "$name" -- md5sum /dev/zero
await_service busy '.running == 2'
on 1 exec "$name" -- killall md5sum
await_service busy '.desired == 1'
service rm busy

echo '== compose'
cp "$here/../../examples/services/compose.yaml" .
export IMAGE=web
prints 'create shop-web' on 1 up
prints 'n1 n2 n3' running shop-web .node
prints '[2,100,["node.labels.role!=database"]]' query '.[0].spec | [.update.parallelism, .reservation.millicpus, .constraints]' service inspect shop-web
prints 'keep shop-web' on 2 up
REPLICAS=many says 125 "services.web.deploy.replicas: 'many' is not valid" on 1 up
export REPLICAS=1
says 1 'update shop-web' on 1 diff
prints 'update shop-web' on 3 up
prints 1 running shop-web .version
VERSION=2 on 1 up
says 0 ' 2' on 3 run --nodes 1 --image base --network shop -- wget -qO- web
service update -e VERSION=3 shop-web
VERSION=2 says 1 'update shop-web' on 1 diff
prints 'remove shop-web' on 2 down
prints 0 containers -a

echo '== a container becomes a service, and a container again'
entry() { echo "{name: app, services: {a: {image: base, command: sleep inf, $1}}}" >compose.yaml; on 1 up; }
entry 'deploy: {replicas: 1}'
says 0 'only TCP' entry 'deploy: {replicas: 2}, ports: [5353/udp]'
prints app-a on 1 ls -q
prints 'replace app-a' entry 'deploy: {replicas: 2}'
prints 2 containers -a
prints 'replace app-a' entry ''
prints '' service ls -q
on 1 down

[ "$DVS_TEST_FULL" ] || return 0
echo '== a replica that was declared lost ends before its replacement uses the same volume'
says 0 'separate volume on each host' service create --name unpinned --replicas 0 -v own:/data --image base
service create --name pinned --constraint node.hostname==n3 -v own:/data --image base -- \
    sh -c 'trap "sleep 3; echo end >>/data/log; exit" TERM; echo start >>/data/log; sleep inf & wait'
isolate 3 add
eventually holds 'any(.state == "lost")' service ps pinned --json
isolate 3 delete
await_service pinned .converged
eventually equals 'start end start' on 3 exec "$(running pinned .name)" -- cat /data/log
await_cluster

echo '== a replicated volume follows its service'
on 1 volume create --copies 3 data
says 125 'give it one replica' service create --replicas 2 -v data:/data --image base
service create --name db -v data:/data -p 8081:80 --update-monitor 0s --image base -- sh -c 'echo start >>/data/log; sync /data/log /data; exec httpd -f -h /data'
service update --force db
dead=$(running db '.node[1:]')
pull_plug "$dead"
prints 'start start start' get "$(next "$dead"):8081/log"
