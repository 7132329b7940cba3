# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# The commands from every host, placement, the choice of a replica, and replacements.
. "$here/../services/common.sh"

echo '== refusals'
says 125 'MIN <= MAX' service create --replicas 3:2 --image web
says 125 'only TCP' service create -p 53:53/udp --image web
says 125 'no connection could start' service create --replicas 0:2 --image web
says 125 'node.labels.NAME==VALUE' service create --constraint disk=ssd --image web
says 125 'no service is called web' service scale web=2
says 125 'no node is called n9' on 1 node update --label-add a=b n9

echo '== one replica on each host, behind every host'
on 2 service create --name web --replicas 3 -p 8080:80 --network shop --network-alias www --image web \
    --health-cmd '[ ! -e /tmp/sick ]' --health-interval 1s --health-retries 1
says 125 'exists already' on 3 service create --name web --image web
says 125 'web already publishes port 8080' service create -p 8080:80 --image web
says 125 'no previous version' service rollback web
says 0 '3/3' on 3 service ls
prints 'n1 n2 n3' running web .node
names=$(running web .name | paste -sd ' ')
for host in 1 2 3; do prints "$names" distinct $host:8080 1; done
prints "$names" on 3 run --nodes 1 --image base --network shop -- sh -c 'for name in web www web www web www; do wget -qO- $name; done | cut -d " " -f 1 | sort -u'
says 1 refused on 3 run --nodes 1 --image base --network shop -- wget -qO- web:81
address=$(on 3 run --nodes 1 --image base --network shop -- nslookup -type=a web | sed -n 's/^Address: //p')
says 1 "can't connect" on 3 run --nodes 1 --image base --network other -- wget -qO- "$address"
ip address add 192.0.2.7 dev hub && at 1 ip route add 192.0.2.7 dev eth0
for _ in 1 2 3; do
    prints 192.0.2.7 curl -sS --interface 192.0.2.7 10.77.0.1:8080/client
    get 1:8080/usr/sbin/nginx | cmp - /usr/sbin/nginx
done
for name in $names; do says 0 "$name@n" on 3 service logs web; done
says 0 'dvs_service_replicas_ready{service="web"} 3' on 2 metrics

echo '== the replica with the fewest connections gets the next'
exec 5<>/dev/tcp/10.77.0.1/8080 6<>/dev/tcp/10.77.0.1/8080
eventually equals '0 1 1' running web .connections
idle=$(running web 'select(.connections == 0) | .name')
says 0 "$idle" get 1:8080
eventually equals "$idle" distinct 1:8080 1
exec 5>&- 6>&-

echo '== unhealthy and killed replicas are replaced'
service logs -f --tail 0 --json web >followed &
read -r first second _ <<<"$(running web '.node + "/" + .name' | paste -sd ' ')"
says 125 'placed by its service' on 1 migrate "$first" --to n3
on 2 exec "$first" -- touch /tmp/sick
on 1 kill "$second"
eventually holds 'map(select(.state == "failed").reason[:16]) | sort == ["became unhealthy", "exited with code"]' service ps web --json
await_service web .converged
eventually equals "$(running web .name | paste -sd ' ')" distinct 3:8080 1
eventually grep -q 'starting version' followed
on 3 service rm web
wait $!
prints 0 containers -a
prints '' find "$top"/state? -name 'anonymous-*'

echo '== half-closes pass, and a refusal is tried at another replica'
service create --name echo --replicas 3 -p 7 base -- sh -c 'nc -ll -p 7 -e md5sum; sleep inf'
digest() { busybox nc 10.77.0.1 30000 </bin/busybox; }
on 1 exec "$(running echo 'select(.node == "n2") | .name')" -- killall nc
for _ in 1 2 3 4; do prints "$(md5sum </bin/busybox)" digest; done
service rm echo

echo '== labels and reservations'
says 1 'node.labels.disk==ssd is not met (n1, n2, n3)' service create --name db --constraint node.labels.disk==ssd \
    --reserve-cpu "$(nproc)" --image base -- sleep inf
prints disk=ssd on 2 node update --label-add disk=ssd n3
eventually equals n3 running db .node
says 1 'not enough unreserved CPU (n3)' service scale db=2
says 125 'service db cannot leave node n3' on 1 node drain --migrate n3
on 1 node resume n3 >/dev/null
service update --constraint-rm node.labels.disk==ssd db
service rm db

echo '== a crash loop backs off, and its output stays'
says 1 'backing off for' service create --name crash -p 80 --image base -- sh -c 'echo broken >&2; exit 3'
says 0 'exited with code 3' service ps crash
says 0 '| broken' service logs crash
service update --update-monitor 0s crash -- httpd -f
service rm crash
