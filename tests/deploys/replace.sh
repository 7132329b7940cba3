# shellcheck shell=bash disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets top, and functions are passed by name.
# On one host: created containers, and replacements that fail or are interrupted.
make_base
load base && rm -r base
dvs node start >/dev/null

echo '== a created container'
dvs create --name job --restart always --image base -- sh /job.sh >/dev/null
id=$(query '.[0].stable_id' dvs inspect job)
dvs node restart --all >/dev/null
prints created query '.[0].state' dvs inspect "$id"
prints '' dvs ls -q
dvs update --restart no job >/dev/null
dvs wait job >status &
waiter=$!
dvs attach --no-stdin job >attached &
attacher=$!
echo 'echo first; exit 3' >job.sh
dvs cp job.sh job:/
prints created query '.[0].state' dvs inspect job
dvs rename job task
dvs rename "$id" job
dvs start job >/dev/null
wait "$waiter"
wait "$attacher" || echo $? >>status
prints '3 3 first' cat status attached
prints "$id" query '.[0].stable_id' dvs inspect job
dvs rm "$id" >/dev/null

echo '== cp needs no program in the image'
mkdir -p bare files/sub && echo kept >bare/file && echo text >files/sub/a
ln files/sub/a files/hard && ln -s sub/a files/soft && mkfifo files/fifo && chmod 500 files/sub && touch -d @86400 files/sub
add_layer empty bare bare && load bare && rm -r bare
dvs create --name bare --image bare -- /nothing >/dev/null
dvs cp files bare:/
tar -cz files/sub | dvs cp - bare:/files
listing() { tar -tv --full-time --numeric-owner | awk '!/^h/ { print $1, $4, $6 }' | grep -v '^-' | sort -k 3; }
copied() { dvs cp bare:/files - | tar --delete files/files | listing; }
prints "$(tar -c files | listing | paste -sd ' ')" copied
dvs cp bare:/files/. back
prints 'text text' cat back/files/sub/a back/soft
says 125 'is empty' dvs cp - bare:/ </dev/null
truncate -s 1M sparse && echo end >>sparse && seq 9999 >file
dvs cp sparse bare:/ && dvs cp bare:/sparse returned && cmp sparse returned
tar -S --format=pax -cf pax.tar sparse
tar -cf cut.tar file && truncate -s 2000 cut.tar
tar -cf unended.tar files/sub/a && truncate -s 1024 unended.tar
says 125 'pax format' dvs cp - bare:/ <pax.tar
says 125 'end marker' dvs cp - bare:/ <unended.tar
says 125 '/file' dvs cp - bare:/ <cut.tar
dvs cp bare:/ - | tar -xO file >content
prints kept cat content
dvs rm bare >/dev/null

echo '== labels'
dvs volume create --label tier=gold data >/dev/null
dvs network create --label team=a back >/dev/null
prints gold query '.[].labels.tier' dvs volume ls --json
prints a query '.[].labels.team' dvs network ls --json
dvs volume rm data >/dev/null && dvs volume create data >/dev/null
prints '{}' query '.[].labels' dvs volume ls --json
dvs volume rm data >/dev/null && dvs network rm back >/dev/null

web() { # NAME COMMAND [LINE]...
    printf '%s\n' 'name: shop' 'services:' "  $1:" '    image: base' "    command: $2" '    restart: always' '    volumes: [/data]' >compose.yaml
    printf '    %s\n' "ports: [${port:-8080}:80]" "${@:3}" >>compose.yaml
}
serve='httpd -f -h /data'
page() { curl -fsS --max-time 5 127.0.0.1:8080/page; }
identity() { query '.[0].stable_id' dvs inspect shop-web; }
run_id() { query '.[0].id' dvs inspect shop-web; }
is_restored() {
    eventually page
    prints shop-web dvs ls -aq
    prints "$first" identity
}
web web "$serve"
dvs up >/dev/null
dvs exec shop-web -- sh -c 'echo hello >/data/page'
first=$(identity)

echo '== a port that is taken is found before the stop'
busybox httpd -f -p 8081 &
eventually curl -s 127.0.0.1:8081
before=$(run_id)
port=8081 web web "$serve"
says 125 'shop-web is unchanged' dvs up
prints "$before" run_id

echo '== a successor that does not start, exits, or is unhealthy'
web web nonsense
says 127 'the previous shop-web runs again' dvs up
is_restored
web web 'sh -c "echo no configuration; exit 2"' 'healthcheck: {test: "false", retries: 100}'
says 125 'exited with status 2 (its last output: no configuration)' dvs up
is_restored
web web "$serve" 'healthcheck: {test: "false", interval: 100ms, retries: 2}'
says 125 'is unhealthy' dvs up
is_restored

# The successor is neither healthy nor unhealthy until the test decides.
begin_replacement() {
    web web 'sh -c "until [ -e /fail ]; do sleep 0.1; done; exit 1"' 'healthcheck: {test: "test -e /pass", retries: 1000}' "hostname: $1"
    dvs up >/dev/null 2>&1 &
    command=$!
    eventually holds 'any(.[]; .state == "running" and (.container | startswith("shop-web-next-")))' dvs ls --json
    successor=$(dvs ls -q -f name=next)
    kill -KILL "$command"
}
echo '== dvs up is killed'
begin_replacement one
prints '' dvs container prune
for verb in start rm; do says 125 'is being replaced' dvs $verb shop-web; done
dvs exec "$successor" -- touch /fail || true
eventually holds 'length == 1' dvs ls -a --json
is_restored

echo '== its daemon is killed too'
begin_replacement two
dvs node restart --all >/dev/null
eventually holds 'length == 1' dvs ls -a --json
is_restored

echo '== an orphan and a container that a service replaces come back'
web www nonsense
says 127 'the previous shop-web runs again' dvs up --remove-orphans
is_restored
web www false
says 125 'the previous shop-web runs again' dvs up --remove-orphans
is_restored
web web nonsense 'deploy: {replicas: 2}'
says 1 'each replica gets an empty /data' dvs diff
says 1 'the previous shop-web runs again' dvs up
prints '' dvs service ls -q
is_restored

echo '== they also come back if dvs up is killed with its process group'
mkdir verdict
kill_during() { # NAME [LINE]...: the successor fails after the kill
    rm -f verdict/*
    web "$1" 'sh -c "touch /data/runs; until [ -e /data/fail ]; do sleep 0.1; done; exit 1"' 'healthcheck: {test: "false", retries: 1000}' "${@:2}"
    sed -i 's|\[/data]|[./verdict:/data]|' compose.yaml
    setsid dvs up --remove-orphans >/dev/null 2>&1 &
    eventually test -e verdict/runs
    kill -KILL -- -$!
    touch verdict/fail
}
kill_during www
is_restored
kill_during web 'deploy: {replicas: 2}'
# The next command waits for the rollback.
web web "$serve"
prints 'keep shop-web' dvs up
prints '' dvs service ls -q
is_restored

echo '== a good successor takes over although dvs up is killed'
begin_replacement three
dvs exec "$successor" -- touch /pass
prints 'keep shop-web' dvs up
prints 'three hello' dvs exec shop-web -- sh -c 'hostname; cat /data/page'
prints shop-web dvs ls -aq
dvs down -v >/dev/null
prints '[]' dvs volume ls --json

echo '== replicas come back if dvs up is killed while a container replaces them'
web web "$serve" 'deploy: {replicas: 2}'
dvs up >/dev/null
# The version that runs comes back, not that of a failed update.
web web "$serve" 'deploy: {replicas: 2, resources: {reservations: {memory: 90000g}}}'
says 1 'not enough unreserved memory' dvs up
kill_during web
eventually holds '.[0].converged' dvs service inspect shop-web
dvs down -v >/dev/null

echo '== a restart that an earlier command has not made is made up for'
echo '{name: shop, x-a: &a {image: base, command: sleep inf}, services: {db: *a, app: {<<: *a, depends_on: {db: {condition: service_started, restart: true}}}}}' >compose.yaml
dvs up >/dev/null
prints 'replace shop-db' dvs up --force-recreate db
prints 'keep shop-db restart shop-app' dvs up
prints '' dvs diff
dvs down >/dev/null

echo '== an update of a service keeps the settings of its file'
cat >compose.yaml <<'END'
name: shop
volumes: {empty: {}}
services:
  pool:
    image: base
    command: sleep inf
    volumes: [{type: volume, source: empty, target: /srv, volume: {nocopy: true}}]
    healthcheck: {test: [CMD, test, -e, /run/secrets/key]}
    secrets: [key]
    deploy: {replicas: 2, update_config: {monitor: 0s, parallelism: 0}}
secrets: {key: {environment: KEY}}
END
KEY=word dvs up >/dev/null
dvs service update -q --env-add A=1 shop-pool >/dev/null
prints '1 word' dvs exec "$(dvs ls -q | head -n 1)" -- sh -c 'echo $A; ls /srv; cat /run/secrets/key'
dvs down -v >/dev/null
