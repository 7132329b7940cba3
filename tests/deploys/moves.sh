# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# A project whose container moves between hosts, of which one is then lost.
. "$here/../web/common.sh"
make_base
make_cluster_with_default_lease 3
provide base
describe() { # NAME IMAGE KEYS
    echo "{name: $1, services: {a: {image: $2, pull_policy: never, command: sleep inf, stop_grace_period: 0s, $3}}}" >"$1.yaml"
}

echo '== a replacement excludes a move, and a drain waits for it'
describe shop base 'volumes: [/v]'
on 1 up -f shop.yaml >/dev/null
on 1 exec shop-a -- sh -c 'echo kept >/v/file'
describe shop base 'volumes: [/v], healthcheck: {test: "test -e /pass", retries: 1000}'
on 2 up -f shop.yaml >/dev/null &
deployment=$!
eventually holds 'any(.[]; .state == "running" and (.container | startswith("shop-a-next-")))' on 1 ls --json
successor=$(on 1 ls -q -f name=next)
for name in shop-a "$successor"; do says 125 'a replacement is in progress' on 1 migrate "$name" --to n2; done
on 1 node drain --migrate n1 >/dev/null &
drain=$!
eventually holds 'any(.drained)' on 1 node ls --json
touch pass && on 1 cp pass "$successor:/"
wait "$deployment"
wait "$drain"
on 1 node resume n1 >/dev/null
prints n2/shop-a on 3 ls -aq --cluster

# Host 3 has an older image of the name that host 2 deploys.
for host in 3 2; do
    mkdir "v$host" && echo $host >"v$host/version" && add_layer base "v$host" "v$host"
    DVS_RUN_DIR=$top/run$host DVS_STATE_DIR=$top/state$host load "v$host"
    on $host tag "v$host" app
done
describe tool app 'restart: always'
on 2 up -f tool.yaml >/dev/null
on 2 down -f tool.yaml >/dev/null

echo '== with its new host lost, a container gets no twin, and a removed one no older image'
pull_plug 2
eventually holds 'any(.hosts[]; .state == "lost")' on 3 cluster status --json
for verb in up down; do says 125 'may be on n2' on 3 $verb -f shop.yaml; done
says 125 'no reachable host has image' on 3 up -f tool.yaml
DVS_RUN_DIR=$top/run3 DVS_STATE_DIR=$top/state3 serve --listen 0 --token-file tokens
answers '503 unavailable' POST /v1/volumes --json '{"name": "data", "copies": 3}'
stop_server
boot 2
await_cluster
prints 'start shop-a' on 3 up -f shop.yaml
prints kept on 3 exec n2/shop-a -- cat /v/file
on 3 down -v -f shop.yaml >/dev/null
for host in 1 2 3; do prints '[]' on $host volume ls --json; done
