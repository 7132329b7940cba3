# shellcheck shell=bash disable=SC2016,SC2154 # The containers' shells expand these; the fixtures set variables.
# The docker command against dvs system service.
# shellcheck source=/dev/null
. "$here/../docker/fixtures.sh"
serve
make_base
provide base
run() { docker run --pull never --rm "$@"; }

echo '== the socket'
prints 600 stat -c %a "$socket"
says 125 'another server listens there' dvs system service "$DOCKER_HOST"
says 125 'write unix://' dvs system service tcp://127.0.0.1:2375
prints 1.44 docker version -f '{{.Server.APIVersion}}'

echo '== run'
prints '1 app a=b /srv' run -u app -e V=a=b -w /srv base sh -c 'echo $$ $(id -un) $V $PWD'
prints child run --init base sh -c '[ $$ = 1 ] || echo child'
says 7 '' run base sh -c 'exit 7'
prints err sh -c 'docker run --rm base sh -c "echo out; echo err >&2" 2>&1 >/dev/null'
says 127 'executable file not found' run base missing
says 126 'permission denied' run base /etc/passwd
says 125 'No such image' run missing
says 125 'HostConfig.Privileged' run --privileged base true
says 125 'dvs.nodes, dvs.copies' run -l dvs.node=2 base true
says 125 'start more' run -l dvs.nodes=2 base true
prints '' docker ps -aq
# More than the stored output, to a reader that starts late.
head -c 20M /dev/urandom >large
prints "$(sha256sum <large)" sh -c 'docker run -i --rm base cat <large | { sleep 1; sha256sum; }'
prints $'/dev/pts/0 xterm\r' run -t base sh -c 'echo $(tty) $TERM'

# A rootless container of an image gets its folders from the file server, where no socket works.
if [ -z "$rootless" ]; then
    mkdir shared
    docker run -d --name sharer -v "$PWD/shared:/shared" base sleep inf >/dev/null
    says 125 'container sharer has mounted' timeout 60 dvs system service "unix://$PWD/shared/api.sock"
    docker rm -f sharer >/dev/null
fi

echo '== create, copy, start'
id=$(docker create --name job -l kind=job --expose 81 --stop-signal INT -u app base sh -c 'cat /in/file; echo changed >/tmp/out')
prints "created $id" field '.State.Status}} {{.Id' "${id:0:12}"
mkdir in && echo content >in/file && chown 7:8 in/file && ln -s file in/link
docker cp -q in job:/in
docker cp -qa in job:/mine
prints 'content' docker start -a job
prints 'content' docker start -a job
prints 'content content' docker logs job
owners() { docker cp -q "job:$1" - | tar -tv --numeric-owner | awk '{ print $2 }'; }
prints 7/8 owners /in/file
prints 999/998 owners /mine/file
prints content sh -c 'docker cp -qL job:/in/link - | tar -xO'
says 1 'Could not find the file' docker cp job:/missing .
says 0 'A /tmp/out' docker diff job
says 1 'already in use' docker create --name job base
docker commit -c 'CMD ["cat", "/tmp/out"]' job committed:1 >/dev/null
prints changed run committed:1
prints 'map[kind:job] map[81/tcp:{}] INT' field '.Config.Labels}} {{.Config.ExposedPorts}} {{.Config.StopSignal' committed:1
prints job docker ps -a --format '{{.Names}}' -f label=kind=job -f status=exited -f 'name=^/job$'
prints '' docker ps -aq -f label=kind=job -f label=other
holds '.[0].SizeRw > 0' api '/containers/json?all=1&size=1'

echo '== a server'
docker network create --label kind=test shop >/dev/null
docker volume create --label kind=test data >/dev/null
docker run -d --name web --network shop --network-alias www -p 127.0.0.1::80 -v data:/data -l kind=web -m 64m \
    --health-cmd 'test -e /data/index.html' --health-interval 100ms --health-retries 1000 base httpd -f -h /data >/dev/null
echo hello | docker exec -i web sh -c 'cat >/data/index.html'
eventually has_field healthy .State.Health.Status web
prints hello curl -s "$(docker port web 80)"
prints hello run --network shop base wget -qO- www
prints hello run --network shop base wget -qO- "$(field .NetworkSettings.Networks.shop.IPAddress web)"
docker rename web site
prints hello run --network shop base wget -qO- site
docker rename site web
says 1 'bad address' run base wget -qO- www
prints hello run --volumes-from web:ro base cat /data/index.html
says 3 '' docker exec web sh -c 'exit 3'
says 127 'executable file not found' docker exec web missing
docker exec -d web sh -c 'echo detached >/data/mark'
eventually docker exec web test -e /data/mark
says 0 'httpd -f' docker top web
if [ "$rootless" ]; then
    says 0 'the limit of memory has no effect' docker logs web
else
    says 0 '/ 64MiB' docker stats --no-stream --format '{{.MemUsage}}' web
fi
docker update --restart on-failure:2 --memory 128m web >/dev/null
prints '134217728 2' field '.HostConfig.Memory}} {{.HostConfig.RestartPolicy.MaximumRetryCount' web
says 1 'active endpoints' docker network rm shop
says 1 'last network' docker network disconnect shop web
says 1 'shared with' docker volume rm data
says 1 'stop the container' docker rm web

echo '== streams outlast the daemon, and containers the server'
docker run --name echo base sleep inf >attached &
runner=$!
eventually has_field running .State.Status echo
docker logs -f echo >followed &
follower=$!
docker wait echo >code &
waiter=$!
send() { docker exec echo sh -c "echo $1 >/proc/1/fd/1" && eventually grep -q "$1" followed; }
send first
dvs node restart --all >/dev/null
send second
docker kill echo >/dev/null
wait $follower $waiter
wait $runner || echo $? >>attached
prints 'first second 137 first second 137' cat followed code attached
kill "$server"
wait "$server" || true
serve
prints hello curl -s "$(docker port web 80)"
since=$(date +%s.%N)
docker stop -t 0 web >/dev/null
prints 'die 137 web' docker events --since "$since" --until "$(date +%s.%N)" -f label=kind=web -f event=die \
    --format '{{.Action}} {{.Actor.Attributes.exitCode}} {{.Actor.Attributes.name}}'

docker run -d --name loop --restart always base sh -c 'echo begun; until rm /tmp/end 2>/dev/null; do sleep .1; done' >/dev/null
docker logs -f loop >looped &
follower=$!
eventually grep -q begun looped
docker exec -d loop touch /tmp/end
wait $follower
docker rm -f loop >/dev/null
says 0 'container create' docker events --since 0 --until "$(date +%s.%N)"

echo '== limits, and clients that stall'
python3 "$here/../docker/protocol.py" "$socket"

echo '== images'
mkdir context && echo copied >context/file && echo secret >context/hidden && echo hidden >context/.dockerignore
printf '%s\n' 'FROM base' 'ARG WORD' 'COPY . /app' 'RUN echo $WORD >/word' 'CMD cat /word /app/file /app/hid* 2>/dev/null; true' >context/Dockerfile
says 0 'Successfully tagged app:1' docker build -t app:1 --build-arg WORD=built context
prints 'built copied' run app:1
says 9 'RUN failed' sh -c 'printf "FROM base\nRUN exit 9" | docker build -'
says 1 'parameter memory' docker build -m 100m context
start_registry 5000 tls auth
trust localhost:5000
docker tag app:1 localhost:5000/app:1
says 1 '' docker push localhost:5000/app:1
# The server cannot read this client's credentials.
client() { docker --config "$top/client" "$@"; }
echo s3cret:word | client login -u me --password-stdin localhost:5000 >/dev/null 2>&1
says 0 'digest: sha256:' client push localhost:5000/app:1
docker save app:1 >app.tar.saved
docker rmi app:1 localhost:5000/app:1 >/dev/null
prints 'built copied' client run --rm -q localhost:5000/app:1
prints 'Loaded image: app:1' docker load -i app.tar.saved
tar -cC base . | docker import -c 'CMD ["echo", "imported"]' - imported >/dev/null
prints imported run imported
prints app:1 docker images --format '{{.Repository}}:{{.Tag}}' 'ap*'

echo '== pruning'
docker create -v /anonymous base >/dev/null
holds '(.ContainersDeleted | length) == 4 and .SpaceReclaimed > 0' api /containers/prune -X POST
holds '.VolumesDeleted | length == 1' api /volumes/prune -X POST
prints data docker volume ls -q
holds '.VolumesDeleted == ["data"] and .SpaceReclaimed > 0' api '/volumes/prune?filters=%7B%22all%22:%5B%22true%22%5D%7D' -X POST
docker system df >/dev/null
says 0 shop docker system prune -af
prints '' docker images -q
prints '' find "$DVS_STATE_DIR" -name '*upload*'
