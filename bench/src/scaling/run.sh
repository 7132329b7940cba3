# shellcheck shell=bash
# Follows hosts.sh. Runs a command once on three new hosts and prints its microseconds.
# Arguments: a placement policy or icecc; the cables' delay; the command's folder; the command; the hosts' cgroups.
# shellcheck disable=SC2154,SC2034 # hosts.sh sets hosts and reads groups.
way=$1 delay=$2 folder=$3 command=$4
groups=("" "${@:5}")

start_icecc() {
    local host files=$hosts/icecc
    chmod 755 "$hosts"
    install -d -o icecc "$files" "$files"/{1,2,3}
    (cd "$files" && ICECC_ENV_COMPRESSION=none icecc-create-env gcc >/dev/null 2>&1)
    on 1 icecc-scheduler -n bench -l "$files/scheduler.log" &
    for host in 1 2 3; do
        ICECC_TEST_SOCKET=$files/$host.socket on $host iceccd -n bench -s 192.0.2.1:8765 -m 2 -N "host$host" \
            -b "$files/$host" -l "$files/$host.log" -vvv &
    done
    until [ "$(grep -sl 'Connected to scheduler' "$files"/?.log | wc -l)" = 3 ]; do
        ((SECONDS < 60)) || { echo 'the daemons of icecc do not find their scheduler' >&2 && return 1; }
        sleep 0.1
    done
    ICECC_VERSION=$(echo "$files"/*.tar*)
    export ICECC_VERSION ICECC_TEST_SOCKET=$files/1.socket
    # Each host receives the compiler before the clock starts.
    echo 'int main(void) { return 0; }' >"$files/first.c"
    for host in 2 3; do
        ICECC_PREFERRED_HOST=host$host on 1 timeout 60 icecc gcc -c "$files/first.c" -o "$files/first.o"
    done
}

if [ "$way" = icecc ]; then
    wire_hosts "$delay" 3
    start_icecc
    run=(env 'COMPILER=icecc gcc')
else
    make_hosts "$delay" 3
    run=("$dvs" run --nodes 3 --place "$way" --)
fi
cd "$folder" || exit
began=${EPOCHREALTIME/./}
on 1 "${run[@]}" sh -c "$command" >/dev/null
echo $((${EPOCHREALTIME/./} - began))
