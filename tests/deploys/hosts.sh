# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# One project, deployed from each of three hosts, and after the loss of the first.
. "$here/../web/common.sh"
mount -t tmpfs none /dev/shm
make_base
make_cluster_with_default_lease 3
for version in 1 2 3; do
    mkdir "v$version" && echo $version >"v$version/version"
    add_layer base "v$version" "v$version"
done
give() { DVS_RUN_DIR=$top/run$1 DVS_STATE_DIR=$top/state$1 load "v$2" && rm "v$2.tar" && on "$1" tag "v$2" app; } # HOST VERSION
export KEY=hush-$RANDOM$RANDOM
cat >compose.yaml <<'END'
name: shop
volumes: {data: {labels: {tier: gold}}, spool: {}}
secrets: {key: {environment: KEY}}
x-app: &app {image: app, pull_policy: never, restart: always, stop_grace_period: 0s, secrets: [key]}
services:
  db: {<<: *app, command: httpd -f -h /data, copies: 3, volumes: ["data:/data"], ports: ["8081:80"], publish_everywhere: true}
  queue: {<<: *app, command: sleep inf, volumes: ["spool:/spool"]}
  agent: {<<: *app, command: httpd -f -h /run/secrets, ports: ["8080:80"], deploy: {mode: global, update_config: {monitor: 0s, parallelism: 0}}}
END
get() { curl -fsS --max-time 5 "10.77.0.$1"; }
agents() { query '[.[] | select(.state == "running") | .node] | sort | .[]' on "$1" service ps shop-agent --json; }
inside() { on "$1" exec "$2" -- sh -c "$3"; }

echo '== the first deployment'
give 2 1 && give 1 1
on 1 up >/dev/null
inside 1 shop-db 'echo row >/data/row && sync /data/row'
inside 1 shop-queue 'echo job >/spool/job'
prints 'n1 n2 n3' agents 1
prints row get 3:8081/row
prints app query '.[].repository' on 3 images --json
says 125 'global service' on 1 service scale shop-agent=2

echo '== other hosts make no twin and no downgrade'
prints 'keep shop-agent keep shop-db keep shop-queue' on 2 up
give 1 2
says 1 'replace shop-queue' on 2 diff
prints 'update shop-agent replace shop-db replace shop-queue' on 3 up
prints '' on 2 diff
prints '2 job' inside 2 n1/shop-queue 'cat /version /spool/job'
prints n1/shop-queue on 2 ls -aq --cluster -f name=queue

echo '== a volume draws its container back to its host'
on 2 rm -f n1/shop-queue >/dev/null
on 2 up >/dev/null
prints job inside 2 n1/shop-queue 'cat /spool/job'

echo 'services: {queue: {deploy: {replicas: 2}}}' >replicas.yaml
says 125 'add node.hostname==n1' on 2 diff -f compose.yaml -f replicas.yaml
echo 'services: {queue: {deploy: {replicas: 1, placement: {constraints: [node.hostname!=n1]}}}}' >replicas.yaml
says 125 'add node.hostname==n1' on 2 diff -f compose.yaml -f replicas.yaml
echo 'services: {queue: {copies: 3}}' >copies.yaml
says 125 'shop_spool at /spool has no copies' on 2 diff -f compose.yaml -f copies.yaml

echo '== a global service keeps its replicas if no host meets a new constraint'
echo 'services: {agent: {deploy: {placement: {constraints: [node.labels.typo==x]}}}}' >typo.yaml
says 125 'nothing would run' on 2 up -f compose.yaml -f typo.yaml
prints 'n1 n2 n3' agents 1

echo '== replicas have a volume on each host, and a container that replaces them gets their data'
pool() { echo "{name: pool, volumes: {v: {}}, services: {a: {image: app, pull_policy: never, command: sleep inf, volumes: [v:/v], $1}}}" >pool.yaml; }
pool 'deploy: {replicas: 1, placement: {constraints: [node.hostname==n3]}}'
on 2 up -f pool.yaml >/dev/null
inside 3 "$(on 3 ls -q -f name=pool)" 'echo kept >/v/file'
pool 'restart: always'
on 2 up -f pool.yaml >/dev/null
prints kept inside 1 n3/pool-a 'cat /v/file'
on 1 down -v -f pool.yaml >/dev/null

echo '== the HTTP API sees all hosts'
DVS_RUN_DIR=$top/run2 DVS_STATE_DIR=$top/state2 serve --listen 0 --token-file tokens
prints '["shop_spool","n1",null] ["shop_data",null,"gold"]' query '.[] | [.name, .node, .labels.tier]' call GET /v1/volumes
prints 'n1 n2 n3' query '.[] | select(.names | index("v2:latest")) | .nodes[]' call GET /v1/images
answers '409 conflict' DELETE '/v1/volumes/shop_spool?node=n1'
answers '400 invalid_input' DELETE '/v1/images/app?node=n1'
stop_server

echo '== a holder that lacks a shared file refuses before the stop'
mkdir private && touch private/file
on 3 node stop --all --force >/dev/null
at 3 unshare --mount sh -c 'mount -t tmpfs none private && dvs node start' >/dev/null
await_cluster
await_healthy 1 shop-db
before=$(query '.[0].id' on 1 inspect shop-db)
echo 'services: {db: {volumes: ["./private/file:/file:ro"]}}' >private.yaml
says 125 'shop-db is unchanged' on 1 up -f compose.yaml -f private.yaml
prints "$before" query '.[0].id' on 1 inspect shop-db

echo '== the first host is lost'
on 1 cluster backup saved >/dev/null
says 1 '' grep -rlF -D skip "$KEY" "$top"
await_healthy 1 shop_data
pull_plug 1
await_failover 2 shop-db 1
prints "$KEY" inside 2 shop-db 'cat /run/secrets/key'
eventually holds '.[0].desired == 2 and .[0].converged' on 2 service inspect shop-agent
prints "$KEY" get 2:8080/key
says 1 'unreachable shop-queue' on 3 diff
says 125 'shop-queue is on node n1, which does not answer' on 2 up
prints 2 inside 2 shop-db 'cat /version'
give 3 3
prints 'update shop-agent replace shop-db' on 2 up agent db
prints '3 row' inside 3 shop-db 'cat /version /data/row'
says 125 'node n1' on 3 down
prints '' on 2 ls -aq

echo '== it returns, and another host removes the rest'
boot 1
await_cluster
prints 'remove shop-queue' on 3 down -v
for host in 1 2 3; do prints '[]' on $host volume ls --json; done
prints '[]' on 1 kv get --json --prefix .dvs/projects-v1/
