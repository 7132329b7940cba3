# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# Starts dvs web and calls its API.
. "$here/../failover/hosts.sh"
export ADMIN=admin-0123456789abcdef READER=reader-0123456789abcdef
install -m 600 /dev/stdin tokens <<<"ops admin $ADMIN"$'\n'"wall read $READER # a dashboard"
token=$ADMIN

serve() { # ARGUMENTS...: sets url and server
    rm -f printed
    dvs web "$@" >printed 2>>audit &
    server=$!
    eventually grep -q :// printed
    url=$(cut -d / -f 1-3 printed)
}
stop_server() { kill "$server"; wait "$server" || true; }
call() { curl -sS --max-time 120 -H "Authorization: Bearer $token" -X "$1" "$url$2" "${@:3}"; } # METHOD PATH CURL_ARGUMENTS...
answers() { # 'STATUS [KIND]' METHOD PATH CURL_ARGUMENTS...: the body is left in the file reply
    local status
    status=$(call "${@:2}" -o reply -w '%{http_code}')
    ((status < 400)) || status+=" $(jq -r .kind reply)"
    [ "$status" = "$1" ] || die "${*:2}: $status instead of $1: $(cat reply)"
}
