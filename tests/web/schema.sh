# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# schemathesis against the OpenAPI document. The scenario's network has no way out.
. "$here/../web/common.sh"
[ "$DVS_TEST_SCHEMATHESIS" ] || { echo 'SKIPPED: ./test full installs schemathesis'; exit; }
command -v docker-registry >/dev/null || { echo 'SKIPPED: the schema test needs docker-registry'; exit; }
# Short image names lead to this empty registry. An unreachable one would rightly give status 503.
start_registry 80
export DVS_INSECURE_REGISTRIES=docker.io
dvs node start --count 2 >/dev/null
serve --token-file tokens
answers 201 POST /v1/containers --json '{"name": "job", "command": ["sh", "-c", "echo line; exec sleep inf"]}'
# Random services get no replicas, and streams end.
answers 200 POST /v1/nodes/n1/drain
printf '%s\n' '[parameters]' '"query.seconds" = 1' >schemathesis.toml
"$DVS_TEST_SCHEMATHESIS" run "$url/v1/openapi.json" -H "Authorization: Bearer $ADMIN" --seed 1 --max-examples 30 --rate-limit 45/s \
    --request-timeout 60 --phases examples,coverage,fuzzing \
    --checks not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,ignored_auth
