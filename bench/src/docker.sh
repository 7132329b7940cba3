# shellcheck shell=bash disable=SC2154 # tests/images/run sets here.
# A scenario for tests/images/run. Its argument is the number of rounds.
# shellcheck source=/dev/null
. "$here/../../bench/src/scenario.sh"
# shellcheck disable=SC2034 # An empty name selects Docker's default network.
dockerd_bridge=
# shellcheck source=/dev/null
. "$here/dockerd.sh"
rounds=$4
dvs system service unix:///run/dvs.sock >/dev/null 2>&1 &
server=$!
declare -A hosts=([dockerd]=$DOCKER_HOST [dvs]=unix:///run/dvs.sock)
make_base
load base
for host in "${hosts[@]}"; do
    eventually docker -H "$host" info
    docker -H "$host" load -q <base.tar >/dev/null
    docker -H "$host" run -d --name idle base sleep inf >/dev/null
done
for _ in $(seq "$rounds"); do
    for way in dockerd dvs; do
        milliseconds docker -H "${hosts[$way]}" run --rm base true | as $way run
        milliseconds docker -H "${hosts[$way]}" exec idle true | as $way exec
    done
done
for host in "${hosts[@]}"; do docker -H "$host" rm -f idle >/dev/null; done
resident() { awk '/^VmRSS/ { print $2 "e-3" }' "/proc/$1/status"; }
resident "$(pgrep -P "$dockerd")" | as dockerd memory
resident "$server" | as dvs memory
