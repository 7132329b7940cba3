# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# No command removes a volume or an image that something in the cluster uses, or may use.
. "$here/../failover/hosts.sh"
make_base
for name in old new spare; do umoci config --image oci:base --tag "$name" --config.env "NAME=$name"; done
make_cluster_with_default_lease 3
for name in base old new spare; do mkdir -p "$name" && provide "$name"; done
images() { query '[.[].RepoTags[]] | sort | join(" ")' on 1 image inspect "$@"; }

echo '== a service without replicas, and its previous version'
on 1 volume create --copies 3 first second stopped
on 1 volume create plain pinned
on 1 service create --name wiki --replicas 0 -v first:/data --pull never --image old -- sleep 1000
on 1 service create --name cache --replicas 0 -v plain:/data --pull never --image base -- sleep 1000
on 1 service create --name far --replicas 0 --constraint node.name==n2 -v pinned:/data --pull never --image base -- sleep 1000
says 125 'shared with service wiki' on 2 volume rm first
says 125 'shared with service cache' on 1 volume rm --ignore-unreachable plain
says 125 'used by service wiki' on 1 rmi old
on 1 volume rm pinned
on 1 service update wiki --image new --volume-rm /data --volume-add second:/data
says 125 'rollback version of service wiki' on 3 volume rm first
says 125 'rollback version of service wiki' on 1 rmi old
prints '["spare:latest"]' query .untagged on 1 image prune --all --json
prints 'base:latest new:latest old:latest' images base new old
on 1 service rm wiki far
on 3 volume rm first second
says 0 Deleted on 1 rmi old

echo '== down -v leaves what another service mounts'
echo '{name: shop, volumes: {data: }, services: {db: {image: base, pull_policy: never, command: "true", volumes: ["data:/data"]}}}' >compose.yaml
on 1 up
on 1 service update cache --volume-add shop_data:/more
says 125 'shared with service cache' on 1 down -v
says 0 shop_data on 1 volume ls
on 1 service rm cache

echo '== an anonymous volume that goes with its container gets no second user'
on 1 run -d --rm --name brief --nodes 1 --stop-timeout 0 --mount type=volume,target=/data --pull never --image base -- sleep 1000
anonymous=$(on 1 volume ls | grep -o '^anonymous-[^ ]*')
says 125 'is removed when container brief ends' on 1 run -v "$anonymous:/data" --pull never --image base -- true
says 125 'is removed when container brief ends' on 1 service create --name reader -v "$anonymous:/data:ro" --pull never --image base -- true
on 1 rm -f brief

echo '== a host is down, and with it the home of a replicated container'
on 1 save base new | on 3 load -q
on 3 run -d --name idle --nodes 1 -v stopped:/data --pull never --image base -- true
on 3 run -d --name lost --copies 2 --on n2,n3 -v orphaned:/data --pull never --image new -- true
on 3 wait idle lost
says 125 'shared with n3/idle' on 1 volume rm stopped
await_healthy 1 lost
# The daemon must not write there meanwhile.
signal 2 STOP; wipe 2; signal 2 CONT
on 3 node stop --all --force
says 125 'dvs volume rm --ignore-unreachable stopped' on 1 volume rm stopped
says 125 'dvs rm -f' on 1 volume rm --ignore-unreachable orphaned
says 125 'lost; remove that first' on 1 rmi --ignore-unreachable new
says 125 'add --ignore-unreachable' on 1 image prune --all
prints base:latest images base
says 125 'services are unknown' on 3 volume rm stopped
says 0 Deleted on 1 rmi --ignore-unreachable base

echo '== no majority'
on 2 node stop --all --force
says 125 'may be in use' on 1 volume rm plain
on 1 volume rm --ignore-unreachable plain
