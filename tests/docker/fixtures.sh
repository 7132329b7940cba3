# shellcheck shell=bash disable=SC2154 # tests/images/run sets top and rootless.
# Puts Docker's clients on PATH, as the user of the scenario, and starts the API server.
[ "$DVS_TEST_DOCKER" ] || { echo 'SKIPPED: DVS_TEST_DOCKER names no folder of tests/docker/prepare'; exit; }
tools=/run/tools
mkdir $tools && mount --bind "$DVS_TEST_DOCKER" $tools
wrap() { # NAME COMMAND...
    printf '#!/bin/sh\nexec %s %s "$@"\n' "${rootless:+setpriv --reuid 1234 --regid 1235 --clear-groups}" "${*:2}" |
        install /dev/stdin "/run/bin/$1"
}
wrap as_user
wrap docker $tools/conda/bin/docker
install -D /dev/null "$top/.docker/cli-plugins/.keep"
ln -s $tools/conda/bin/docker-compose "$top/.docker/cli-plugins"
chown -R --reference "$top" "$top/.docker"
socket=$top/docker.sock
export DOCKER_HOST=unix://$socket DOCKER_BUILDKIT=0 DOCKER_CLI_HINTS=false

serve() { # [HOST]: of those in tests/hosts.sh
    # Not through a function, whose subshell would be killed in the server's place.
    DVS_RUN_DIR=$top/run${1:-} DVS_STATE_DIR=$top/state${1:-} ${1:+nsenter "--net=/run/netns/$1"} dvs system service "$DOCKER_HOST" >>"$top/server.log" 2>&1 &
    # shellcheck disable=SC2034 # Scenarios read it.
    server=$!
    eventually api /_ping
}
api() { curl -sS --fail-with-body --unix-socket "${DOCKER_HOST#unix://}" "http://docker$1" "${@:2}"; }
field() { docker inspect -f "{{$1}}" "${@:2}"; }
has_field() { [ "$(field "$2" "$3")" = "$1" ]; } # VALUE FIELD NAME
# Loads an image of the OCI layout through the API.
provide() { skopeo copy -q "oci:oci:$1" "docker-archive:$1.tar:${2:-$1}" && docker load -q <"$1.tar" >/dev/null; }
