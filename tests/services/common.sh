# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# Three hosts with the images base and web, for the scenarios of this folder, the benchmark and the example.
. "$here/../failover/hosts.sh"
for tool in nginx wrk; do command -v $tool >/dev/null || { echo "SKIPPED: services are tested with $tool"; exit; }; done

# nginx answers with its host name and $VERSION.
provide_web() {
    take web /usr/sbin/nginx
    seq 20000 >web/usr/sample
    mkdir -p web/var/{lib,log}/nginx
    install /dev/stdin web/start <<'END'
#!/bin/sh -e
echo "starting version $VERSION"
cat >/tmp/nginx.conf <<CONF
daemon off; master_process off; user root root; pid /tmp/pid; error_log stderr;
events { worker_connections 900; }
http { access_log off; keepalive_requests 1000000000; server {
    listen ${PORT:-80};
    location / { return 200 "\$hostname $VERSION\n"; }
    location /client { return 200 "\$remote_addr"; }
    location /usr/ { root /; gzip on; gzip_types *; gzip_comp_level 9; }
} }
CONF
exec /usr/sbin/nginx -c /tmp/nginx.conf
END
    add_layer base web web
    umoci config --image oci:web --config.cmd /start --config.env VERSION=1 --config.stopsignal SIGQUIT --config.volume /cache
    provide web
}

# The host that the functions below ask.
asked=1
service() { on "$asked" service "$@"; }
await_service() { eventually holds ".[0] | $2" service inspect "$1"; }
running() { query ".[] | select(.state == \"running\") | $2" service ps "$1" --json | sort; } # SERVICE FILTER
containers() { query '.[]' on "$asked" ls --cluster --json "$@" 2>/dev/null | wc -l; }
leader() { query '.leader[1:]' on "$asked" cluster status --json; }
get() { curl -fsS --max-time 60 "10.77.0.$1"; }
answers() { for _ in $(seq "$2"); do get "$1"; done; } # HOST:PORT COUNT
distinct() { answers "$1" 12 | cut -d ' ' -f "$2" | sort -u; } # HOST:PORT FIELD
equals() { local out; out=$("${@:2}" | paste -sd ' ') && [ "$out" = "$1" ]; }

# wrk makes a new connection for each request, to port 8080 of these hosts.
start_load() {
    local host
    loads=()
    for host; do
        echo 'function delay() return 20 end' >paced.lua
        wrk -t1 -c3 -d1h --timeout 60s -s paced.lua -H 'Connection: close' "http://10.77.0.$host:8080/" >"wrk-$host" &
        loads[host]=$!
    done
    sleep 1
}
stop_load() { # [MOST_FAILURES_PER_HOST]
    local host
    kill -INT "${loads[@]}" && wait "${loads[@]}"
    for host in "${!loads[@]}"; do
        awk -v most="${1:-0}" '/requests in/ { done = $1 } /Socket errors/ { failed += $4 + $6 + $8 + $10 } /Non-2xx/ { failed += $NF }
            END { print done " requests, " failed + 0 " failed"; exit done < 10 || failed > most }' "wrk-$host" || die "$(cat "wrk-$host")"
    done
}

make_base
make_cluster_with_default_lease 3
provide base
provide_web
