# shellcheck shell=bash disable=SC2016,SC2154 # The containers' shells expand these; the fixtures set variables.
# The labels that reach DVS's own features, through the API of the first of three hosts.
# shellcheck source=/dev/null
. "$here/../docker/fixtures.sh"
# shellcheck source=/dev/null
. "$here/../failover/hosts.sh"
make_cluster_with_default_lease 3
serve 1
make_base
take make /usr/bin/make
add_layer base make make
provide make

echo '== dvs.nodes'
printf '%s\n' 'all: 1 2 3 4 5 6' '1 2 3 4 5 6:' $'\ttimeout 600 sh -c "until [ -e done ]; do :; done"; echo $@ >$@' >Makefile
docker run -d --name build -l dvs.nodes=3 -v "$PWD:/src" -w /src make make -j6 >/dev/null
eventually holds '[.Processes[][3]] | unique | length == 3' api /containers/build/top
touch "done"
prints 0 docker wait build
prints '1 2 3 4 5 6' cat 1 2 3 4 5 6
docker run -d --name plain make sleep 600 >/dev/null
holds '.[0].nodes == ["n1"]' on 1 inspect plain

echo '== dvs.vos'
says 125 'give the image host' docker run -l dvs.vos=native make true
prints native docker run --rm -l dvs.vos=native -v "$PWD:/work" -w /work host /bin/busybox echo native

echo '== a move ends an attached run visibly'
docker run --rm --init --name mover -l dvs.copies=3 -v /anonymous make sh -c 'echo begun; sleep 600' >moved 2>&1 &
runner=$!
eventually grep -q begun moved
await_healthy 1 mover
on 1 migrate mover --to n2 >/dev/null
wait $runner || echo "status $?" >>moved
says 0 $'its further output is in its logs\nstatus 137' cat moved
prints volume field '(index .Mounts 0).Type' mover
docker rm -f mover >/dev/null

echo '== dvs.copies'
id=$(docker run -d --name db -l dvs.copies=3 --restart always -v data:/data make sh -c 'cat /data/note; sleep 600')
docker exec db sh -c 'echo stored >/data/note && sync /data/note /data'
await_healthy 1 db
await_healthy 1 data
prints global field .Scope data
DOCKER_HOST=unix://$top/docker2.sock serve 2
DOCKER_HOST=unix://$top/docker3.sock serve 3
pull_plug 1
prints db docker -H "unix://$top/docker2.sock" ps -a --format '{{.Names}}'
await_failover 2 db 1
home=$(home 2 db)
for host in 2 3; do
    export DOCKER_HOST=unix://$top/docker$host.sock
    prints "$id running" field '.Id}} {{.State.Status' db
    eventually sh -c 'docker logs db | grep stored'
    if ((host == home)); then
        prints stored docker exec db cat /data/note
    else
        says 1 "has its home on node n$home" docker exec db true
    fi
done
docker rm -f db >/dev/null
prints '' docker ps -aq
