# shellcheck shell=bash source=/dev/null disable=SC2034,SC2154,SC2317 # run sets here and top; some functions are passed by name.
# A scenario for tests/images/run. $4 is the number of rounds, $5 lists the parts, and the rest are three half-core cgroups.
rounds=$4 parts=$5 groups=('' "${@:6}")
. "$here/../services/common.sh"
. "$here/../../bench/src/scenario.sh"
per_request() { # WRK_ARGUMENTS...: microseconds
    wrk -t1 -d3s --timeout 20s "$@" | awk '/errors|Non-2xx/ { print >"/dev/stderr"; exit 1 } /^Requests/ { print 1e6 / $2 }'
}

# HAProxy runs on host 1. It has the same nginx on each host, once on the host's network and once behind a published port.
start_haproxy() {
    local host
    printf '%s\n' global 'maxconn 400' defaults 'mode tcp' 'balance leastconn' 'timeout '{connect,client,server}' 1m' >haproxy.cfg
    for port in 81 82; do
        printf '%s\n' "listen to$port" "bind :80$port"
        for host in 1 2 3; do echo "server n$host 10.77.0.$host:81$port"; done
    done >>haproxy.cfg
    for host in 1 2 3; do
        on $host run -dq --name direct --nodes 1 --network host -e PORT=8181 --image web
        on $host run -dq --name published --nodes 1 -p 8182:80 --image web
        eventually get $host:8181 && eventually get $host:8182
    done
    at 1 haproxy -D -f haproxy.cfg -p haproxy.pid
}
proxy() {
    command -v haproxy >/dev/null || { echo 'SKIPPED: the peer needs haproxy'; return; }
    local ways=(service 'HAProxy, host network' 'HAProxy, published ports')
    service create --name web --replicas 3 -p 8080:80 --image web
    start_haproxy
    for _ in $(seq "$rounds"); do
        for way in 1 2 0; do
            per_request -c64 "http://10.77.0.1:808$way/" | as "${ways[way]}" keep-alive
            per_request -c64 -H 'Connection: close' "http://10.77.0.1:808$way/" | as "${ways[way]}" close
            per_request -c8 "http://10.77.0.1:808$way/usr/sbin/nginx" | as "${ways[way]}" bulk
        done
    done
    kill "$(cat haproxy.pid)"
    on 1 rm -fv n{1,2,3}/{direct,published}
    service rm web
}

zero() {
    plain() { on 1 run -d --name plain --nodes 1 -p 8081:80 --image web; until get 1:8081 2>/dev/null; do :; done; }
    service create --name web --replicas 0:1 --scale-down-after 1s -p 8080:80 --image web
    for _ in $(seq "$rounds"); do
        sleep 1
        milliseconds plain | as 'dvs run -d' zero
        on 1 rm -fv plain
        sleep 1
        milliseconds get 2:8080 | as service zero
        await_service web '.desired == 0 and .converged'
    done
    service rm web
}

loss() {
    kill_and_ask() { on "$victim" kill "$1"; get "$asked:8080"; }
    cut_and_ask() { cable "$victim" down; get "$asked:8080"; }
    for _ in $(seq "$rounds"); do
        for figure in loss 'leader loss'; do
            victim=$(leader)
            [ "$figure" != loss ] || victim=$(next "$victim")
            asked=$(next "$victim")
            service create --name web --constraint "node.hostname==n$victim" -p 8080:80 --image web
            milliseconds kill_and_ask "$(running web .name)" | as service kill
            service update --constraint-rm "node.hostname==n$victim" web
            sleep "0.$RANDOM"
            milliseconds cut_and_ask | as service "$figure"
            crash "$victim" && boot "$victim" && await_cluster
            service rm web
        done
    done
}

# nginx compresses a file for each request. Each daemon is in its host's cgroup too, with its proxy.
cpu() {
    local host ways=([1]='one replica' [3]=service)
    for host in 1 2 3; do
        on $host node stop --all --force >/dev/null
        (echo 0 >"${groups[host]}/cgroup.procs" && boot $host)
    done
    await_cluster
    service create --name web -p 8080:80 --image web
    for _ in $(seq "$rounds"); do
        for count in 1 3; do
            service scale web=$count
            per_request -c6 -d15s -H 'Accept-Encoding: gzip' http://10.77.0.1:8080/usr/sample | as "${ways[count]}" cpu
        done
    done
    service rm web
}

# A container with three copies is replaced, and for comparison restarted, while a client asks it without pause.
replace() {
    outage() { # COMMAND...: the longest time between two answers
        local last=${EPOCHREALTIME/./} longest=0 is_last='' command
        "$@" >/dev/null &
        command=$!
        until [ "$is_last" ]; do
            kill -0 $command 2>/dev/null || is_last=1
            until get 1:8081 >/dev/null 2>&1; do :; done
            local now=${EPOCHREALTIME/./}
            longest=$((now - last > longest ? now - last : longest)) last=$now
        done
        wait $command && echo "${longest}e-3"
    }
    echo '{name: shop, services: {web: {image: web, pull_policy: never, copies: 3, restart: always, ports: ["8081:80"]}}}' >compose.yaml
    on 1 up >/dev/null
    for _ in $(seq "$rounds"); do
        await_healthy 1 shop-web
        outage on 1 restart shop-web | as 'dvs restart' replace
        await_healthy 1 shop-web
        outage on 1 up --force-recreate | as service replace
    done
    on 1 down -v >/dev/null
}

for part in $parts; do "$part"; done
