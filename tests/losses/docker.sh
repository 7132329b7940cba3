# shellcheck shell=bash source=/dev/null disable=SC2154 # run sets here and top.
# Docker's clients remove, reach and send only what they would with Docker.
. "$here/../docker/fixtures.sh"
unset -f provide
. "$here/../failover/hosts.sh"
make_base
make_cluster 3
provide base
for host in 1 2; do DOCKER_HOST=unix://$top/api$host.sock serve $host; done
docker_on() { DOCKER_HOST=unix://$top/api$1.sock docker "${@:2}"; }

echo '== prune stays on its host'
on 1 run -d --name db --copies 3 --stop-timeout 0 --pull never --image base -v data:/data -- sh -c 'echo orders | tee /own >/data/file; sync; sleep 1000' >/dev/null
eventually on 1 exec db -- test -e /data/file
on 2 run -d --name own --pull never --image base -- true >/dev/null
on 1 stop db >/dev/null
on 2 wait own >/dev/null
says 0 'Deleted Containers' docker_on 2 system prune -f --volumes
docker_on 2 volume prune -af >/dev/null
says 125 own on 2 inspect own
on 1 start db >/dev/null
prints 'orders orders' on 1 exec db -- cat /own /data/file

echo '== a local network ends at its host'
for host in 1 2; do
    docker_on $host network create shop >/dev/null
    prints local docker_on $host network inspect -f '{{.Scope}}' shop
    docker_on $host run -d --pull never --init --name shop-db --network shop --network-alias store base nc -ll -p 5432 -e echo "host $host" >/dev/null
done
ask() { docker_on "$1" run --rm --pull never --network shop base nc -w 3 store 5432; }
prints 'host 2' ask 2
docker_on 2 stop shop-db >/dev/null
says 1 'bad address' ask 2
prints 'host 1' ask 1
says 125 'network shop ends at this host' on 1 service create --name web --network shop --pull never --image base -- sleep 1000

echo '== a build obeys each ignore file'
for file in Dockerfile.dockerignore .dockerignore .containerignore; do
    rm -rf app && mkdir app
    echo PASSWORD=hunter2 >app/.env
    echo .env >app/$file
    printf 'FROM base\nCOPY . /app\n' >app/Dockerfile
    docker_on 1 build -q -t app app >/dev/null
    says 1 'No such file' docker_on 1 run --rm --pull never app cat /app/.env
done

echo '== the API sets the size of a log'
docker_on 1 run -d --name chatty --log-opt max-size=256k --pull never base seq 1000000 >/dev/null
prints 0 docker_on 1 wait chatty
docker_on 1 logs chatty >kept 2>/dev/null
prints 1000000 tail -n 1 kept
(($(wc -c <kept) <= 256 << 10))
