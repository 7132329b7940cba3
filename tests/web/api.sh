# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# The API and its guards, on two nodes of one host.
. "$here/../web/common.sh"

echo '== starting'
says 125 'for TLS' dvs web --listen 0.0.0.0:0
says 125 'line 2: a token has at least 16' dvs web --token-file <(printf '\nshort\n')
serve
says 125 'choose another with --listen' dvs web
answers '401 unauthorized' GET /v1/nodes
token=$(sed -n 's|^http://127.0.0.1:7119/#token=||p' printed) prints '[]' call GET /v1/nodes
stop_server
make_certificates
says 125 'in PEM' dvs web --tls-cert tls.crt --tls-key ca.key
serve --listen 0.0.0.0:7443 --tls-cert tls.crt --tls-key tls.key --token-file tokens
answers 200 GET /v1/token --cacert ca.crt -H 'Host: proxied.test' -H 'Origin: https://proxied.test'
answers '403 forbidden' GET /v1/token --cacert ca.crt -H 'Origin: http://localhost:7443'
stop_server
serve --token-file tokens --allow-host dvs.test

echo '== guards'
while read -r method path; do
    token='' answers '401 unauthorized' "$method" "$path" -g
    [ "$method" = GET ] || token=$READER answers '403 forbidden' "$method" "$path" -g
done <<<"$(query '.paths | to_entries[] | (.value | keys[] | ascii_upcase) + " " + (.key | sub("{name}"; "a"))' call GET /v1/openapi.json)"
answers 200 GET /v1/nodes -H 'Host: dvs.test' -H 'Origin: https://dvs.test'
for header in 'Host: other.test:7119' 'Origin: null' 'Origin: http://127.0.0.1:8000' 'Origin: http://a127.0.0.1:7119'; do
    for path in / /v1/nodes; do answers '403 forbidden' GET $path -H "$header"; done
done
answers '404 not_found' GET /v1/nothing
answers '405 method_not_allowed' PUT /v1/nodes
answers '415 unsupported_media_type' POST /v1/volumes -d name=a
answers '413 too_large' POST /v1/volumes --json "$(printf '%70000s' '')"
answers '503 unavailable' POST /v1/containers --json '{"command": ["true"]}'
dvs node start --count 2 >/dev/null
for body in '{' '{}' '{"comand": []}' '{"command": ["a\u0000"]}' '{"image": "/etc"}' '{"command": ["true"], "volumes": ["/etc:/mnt"]}'; do
    answers '400 invalid_input' POST /v1/containers --json "$body"
done
answers '422 failed' POST /v1/containers --json '{"command": ["--help"]}'

echo '== containers, volumes and images'
make_base && load base
curl -sN -H "Authorization: Bearer $token" "$url/v1/events?follow=true&since=1m" >events &
answers 201 POST /v1/volumes --json '{"name": "data"}'
job='{"name": "job", "image": "base", "env": {"WORD": "hush\n$(id)"}, "volumes": ["data:/data"], "command": ["sh", "-c", "echo \"$WORD\"; exec sleep inf"]}'
answers 201 POST /v1/containers --json "$job"
answers '409 conflict' POST /v1/containers --json "$job"
token=$READER prints '[["job","running",["n1","n2"]]]' query 'map([.name, .state, .nodes])' call GET /v1/containers
eventually holds '.[0].command == "sleep inf"' call GET /v1/processes
prints 'hush $(id)' query .text call GET /v1/containers/job/logs
call GET '/v1/containers/job/logs?follow=true&tail=1' -N >log &
follower=$!
move=$(query '.[0] | {pid, to: (if .node == "n1" then "n2" else "n1" end)}' call GET '/v1/processes?container=job')
answers 200 POST /v1/containers/job/migrate --json "$move"
prints "$move" query '.containers[0].parts[] | {pid: .sample[].pid, to: .node}' call GET /v1/stats
eventually grep -q '"action":"migrate"' events
names() { "$@" | grep -v '^#' | cut -d ' ' -f 1; }
prints "$(names dvs metrics | paste -sd ' ')" names call GET /metrics
prints '{"obstacles":[]}' call POST '/v1/nodes/n2/drain?migrate=true'
prints 'ready drained' query '.[].state' call GET /v1/nodes
answers 204 POST /v1/nodes/n2/resume
prints data query '.[].name' call GET /v1/volumes
prints base:latest query '.[].names[]' call GET /v1/images
for path in containers/job volumes/data images/base; do answers '409 conflict' DELETE /v1/$path; done
answers 204 POST /v1/containers/job/stop
wait $follower
prints '$(id)' jq -r .text log
prints exited query .state call GET /v1/containers/job
for status in 204 '404 not_found'; do
    for path in containers/job volumes/data images/base; do answers "$status" DELETE /v1/$path; done
done
prints '["wall",403] ["ops",204]' jq -c 'select(.path | endswith("/stop")) | [.token, .status]' audit
says 1 '' grep -e hush -e "$ADMIN" audit

says 0 'moved from' "$here/../../examples/web/run" "$url/#token=$ADMIN"

echo '== services'
answers 201 POST /v1/services --json '{"name": "pool", "command": ["sleep", "inf"]}'
answers '400 invalid_input' POST /v1/services/pool/scale --json '{"replicas": 3, "max_replicas": 2}'
answers 200 POST /v1/services/pool/scale --json '{"replicas": 2}'
eventually holds '.running == 2' call GET /v1/services/pool
answers 200 PATCH /v1/services/pool --json '{"env": {"A": "1"}, "command": ["sleep", "1d"]}'
eventually holds '.version == 2 and .converged and .running == 2' call GET /v1/services/pool
prints 1 dvs exec "$(dvs ls -q -f name=pool | head -n 1)" -- printenv A
answers 200 POST /v1/services/pool/rollback
prints 1 jq .version reply
answers '404 not_found' PATCH /v1/services/nobody --json '{}'
answers '400 invalid_input' PATCH /v1/services/pool --json '{"cpus": 0.001}'
answers '404 not_found' POST /v1/containers --json '{"command": ["true"], "secrets": ["nothing"]}'
answers '400 invalid_input' POST /v1/containers --json '{"command": ["true"], "user": "nobody-here"}'
answers '409 conflict' POST /v1/containers --json '{"command": ["true"], "nodes": 60}'
answers 204 DELETE /v1/services/pool
eventually holds '. == []' call GET /v1/services

echo '== slow clients'
answers 201 POST /v1/containers --json '{"name": "loud", "nodes": 1, "command": ["sh", "-c", "seq 100000; exec sleep inf"]}'
eventually holds '.text == "100000"' call GET '/v1/containers/loud/logs?tail=1'
(
    for path in containers/loud/logs $(printf 'stats%.0s ' {1..31}); do
        exec {socket}<>/dev/tcp/127.0.0.1/7119
        printf 'GET /v1/%s?follow=true HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %s\r\n\r\n' "$path" "$READER" >&"$socket"
        read -r _ <&"$socket"
    done
    token=$READER answers '429 rate_limited' GET /v1/stats
    for _ in $(seq 600); do exec {socket}<>/dev/tcp/127.0.0.1/7119; done
    answers 200 GET /v1/stats
    answers 204 DELETE '/v1/containers/loud?force=true'
)
token=$READER eventually call GET /v1/stats -f
