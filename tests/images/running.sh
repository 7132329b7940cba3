# shellcheck shell=bash disable=SC2016,SC2154 # The containers' shells expand these; run sets rootless.
# What an image's configuration means for its containers.
make_base
load base
mkdir context
dvs build -q -t app -f - context <<'END'
FROM base
ENV GREETING=hello OTHER=image
USER app
WORKDIR /srv
VOLUME /home/app
EXPOSE 80 53/udp
STOPSIGNAL SIGUSR1
HEALTHCHECK --interval=200ms --retries=1 CMD test -e /tmp/ready
ENTRYPOINT ["sh", "-c"]
CMD ["echo $GREETING $OTHER $CALLER $HOME $(pwd) $(id -u) $(id -G) $(umask)"]
END

echo '== defaults and overrides'
export CALLER=caller
prints 'hello image /home/app /srv 999 998 50 0022' dvs run --image app
prints 'hello given caller /root /new 0 0 0022' dvs run --image app -e OTHER=given -e CALLER -u root -w /new
prints / dvs run --image app --entrypoint pwd -w /
says 1 '' dvs run --image app -- "test -e $PWD"
dvs run --image app -- 'cd /dev; echo out >stdout; echo err >stderr' >out 2>err
prints 'out err' cat out err
says 127 'dvs run --image alpine -- echo hi' dvs run alpine echo hi
prints "$PWD" dvs run --image base -- pwd
prints / dvs run --image docker://base -- pwd
prints 'HOME HOSTNAME PATH' sh -c 'dvs run --image docker://base -- env | cut -d= -f1 | sort'
dvs run --image app -- 'test "$HOSTNAME" = "$(hostname)"'
dvs run -d --name lone --image app -v /absent -- true >/dev/null
prints 2 query length dvs volume ls --json
dvs rm -fv lone
says 0 "this shares the host's $PWD/context" dvs run --image app -v "$PWD/context" -- "test -d $PWD/context"
prints '[]' query . dvs volume ls --json

echo '== volumes and owners'
prints '999:998:750 999:998:644' dvs run --image app -v data:/home/app -- 'stat -c %u:%g:%a ~ ~/seed; mv ~/seed ~/moved; mkdir -m 700 ~/own'
prints 'moved:999 own:999' dvs run --image app -v data:/home/app:ro -- 'cd; stat -c %n:%u *'
prints '' dvs run --image app -v bare:/home/app:nocopy -- 'ls ~'
says 1 'Permission denied' dvs run --image app -u 7 -v data:/home/app -- 'ls /home/app/own'
prints '5:6 0:0' dvs run --image app -u 0 -v .:/host -- 'cd /host; touch file; for o in 5:6 0:0; do chown $o file; stat -c %u:%g file; done'
dvs volume rm data bare

echo '== a detached container on two nodes'
dvs node start --count 2 >/dev/null
says 0 '998 50' dvs run --place spread --stats --image app -- '/bin/id -G | /bin/cat /dev/stdin'
holds '[.nodes[].placed] | add >= 2' sh -c 'dvs run --place spread --stats=json --image app -- "/bin/true | /bin/cat" 2>&1'
dvs run -d --name web -P --place home --image app -- 'trap "exit 7" USR1; httpd -f -h /srv & sleep 600 & wait'
id=$(query '.[0].Id' dvs image inspect app)
prints "app $id 2" query '.[0] | .image, .image_id, (.ports | length)' dvs inspect web
url=localhost:$(dvs port web 80 | sed 's/.*://; q')/gone
eventually curl -sf "$url"
eventually holds '.[0].health == "unhealthy"' dvs inspect web
dvs exec web -- touch /tmp/ready
eventually holds '.[0].health == "healthy"' dvs inspect web
server=$(dvs exec web -- pidof httpd | tr ' ' '\n' | sort -n | sed -n 1p)
is_childless() { [ "$(dvs exec web -- pidof httpd)" = "$server" ]; }
for node in n2 n1; do
    eventually is_childless
    dvs migrate web "$server" --to $node
    prints old curl -sf "$url"
done

echo '== commit, and removal while in use'
dvs exec -u 0 web -- sh -c 'rm gone; mv old new; echo more >>new/file; mkdir old; chown 5:6 new/file; chmod 4750 new/file'
holds .id dvs commit --json -c 'ENV OTHER=committed' web saved
prints 'committed . ./new ./new/deep ./new/deep/file ./new/file ./old 5:6:4750' \
    dvs run --image saved -- 'echo $OTHER; find | sort; stat -c %u:%g:%a new/file'
says 125 'not allowed' dvs commit -c 'RUN true' web
dvs stop web
prints 7 dvs wait web
says 125 'used by container web' dvs rmi app
dvs tag base app
dvs image prune >/dev/null
dvs start web
prints 'hello 5' dvs exec web -- sh -c 'echo $GREETING; stat -c %u new/file'
dvs snapshot create web before
dvs rm -fv web
says 125 'used by snapshot before' dvs rmi "$id"
prints 'hello new old' dvs run --image snapshot:before -- 'echo $GREETING *'
dvs snapshot rm before
dvs run -d --rm --nodes 1 --image saved -- true
eventually holds '. == []' dvs volume ls --json
dvs run --name busy --image saved -- 'sleep 600' 2>/dev/null &
eventually dvs exec busy -- true
says 125 'used by a running container' dvs rmi saved
dvs rm -f busy
wait $! || true

if [ "$rootless" ]; then
    echo '== one id'
    prints '' find "$DVS_STATE_DIR" ! -user 1234
    prints 7 dvs run -u 7 -- id -u
    dvs run -d --name taken --nodes 1 --image saved -- 'sleep 600'
    dvs node restart --all >/dev/null
    says 0 999 dvs exec -t taken -- sh -c 'stat -Lc %u /dev/stdout'
    dvs rm -fv taken
    : >/etc/subuid
    says 125 '/etc/subuid gives tester' dvs run --image saved
    dvs run -d --name single --image app -- sh -c 'echo run >>/home/app/seed; cat /home/app/seed; wc -l </proc/self/uid_map'
    dvs wait single
    echo tester:200000:65536 >/etc/subuid
    dvs start single
    dvs wait single
    prints 'old run 1 old run run 1' dvs logs single
    dvs rm single
fi
dvs image prune --all --build-cache >/dev/null
prints '' stored
