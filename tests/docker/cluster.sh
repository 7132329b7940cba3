# shellcheck shell=bash disable=SC2016,SC2154 # The containers' shells expand these; the fixtures set variables.
# The labels that reach DVS's own features, through the API of the first of three hosts.
# shellcheck source=/dev/null
. "$here/../docker/fixtures.sh"
# shellcheck source=/dev/null
. "$here/../failover/hosts.sh"
make_cluster 3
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

echo '== dvs.copies'
id=$(docker run -d --name db -l dvs.copies=3 --restart always -v data:/data make sh -c 'cat /data/note; sleep 600')
docker exec db sh -c 'echo stored >/data/note && sync /data/note /data'
await_healthy 1 db
await_healthy 1 data
prints global field .Scope data
pull_plug 1
await_failover 2 db 1
home=$(home 2 db)
for host in 2 3; do
    DOCKER_HOST=unix://$top/docker$host.sock
    serve $host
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
