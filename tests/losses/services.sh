# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Services keep their data, their logs and their working versions, and names stay in their projects.
. "$here/../failover/hosts.sh"
make_base
make_cluster 3
provide base
create() { on 1 service create --replicas 1 --stop-timeout 0 --update-monitor 1s --pull never --image base --name "$@" >/dev/null; }
replicas() { query '.[] | select(.state == "running") | "\(.node)/\(.name)"' on 1 service ps "$1" --json | sort | grep .; }
logged() { on 2 service logs "$1" | grep "$2" >/dev/null; }

echo '== a replica stays with its volume'
create files -v uploads:/data -- sleep 1000
first=$(replicas files) node=${first%/*}
on 1 exec "$first" -- sh -c 'echo kept >/data/file'
has_data() { eventually replicas files && prints kept on 1 exec "$(replicas files)" -- cat /data/file; }
on 1 node drain --migrate "$node" >/dev/null 2>&1 || true
eventually holds "any(tostring | contains(\"volume uploads is on node $node\"))" on 1 service ps files --json
has_data
on 1 node resume "$node" >/dev/null
on 1 service update --env-add ROUND=2 files >/dev/null
has_data
on 1 service scale files=0 >/dev/null
on 1 service scale files=1 >/dev/null
has_data
on 1 service rm files >/dev/null

echo '== logs outlive an update, and a rollback avoids the failed version'
create web -e V=1 -- sh -c 'echo release $V; [ $V != bad ] && exec sleep 1000'
eventually logged web 'release 1'
on 1 service update --env-add V=2 web >/dev/null
says 1 'rolled back' on 1 service update --env-add V=bad web
eventually holds '.[0] | .converged and .version == 2' on 1 service inspect web
says 125 'never worked' on 1 service rollback web
holds '.[0] | .converged and .version == 2' on 1 service inspect web
for release in 1 2 bad; do logged web "release $release"; done

echo '== a name that two projects have'
common='image: base, pull_policy: never, stop_grace_period: 0s'
api() { echo "$common, command: [sh, -c, 'echo $1 >/tmp/index.html; exec httpd -f -h /tmp']"; }
printf '%s\n' 'name: red' 'networks: {edge: {name: edge}}' 'services:' "  api: {$(api red)}" \
    "  web: {$common, command: sleep 1000, networks: [default, edge], deploy: {replicas: 3}}" >red.yaml
printf '%s\n' 'name: blue' 'networks: {edge: {name: edge}}' 'services:' "  api: {$(api blue), networks: [default, edge]}" >blue.yaml
on 1 up -f red.yaml >/dev/null
on 2 up -f blue.yaml >/dev/null
ask_all() { for replica in $(replicas red-web); do echo "${replica%/*}:$(on 1 exec "$replica" -- wget -qO- api)"; done; }
prints 'n1:red n2:red n3:red' ask_all
