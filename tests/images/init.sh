# shellcheck shell=bash disable=SC2016,SC2154 # The containers' shells expand these; run sets rootless.
# Pid 1 of a container on one node: the reaper, and the program itself with --init=false. Also groups and file capabilities.
make_base
mkdir -p marked/marked
cp /bin/busybox marked/marked/echo
setcap cap_net_raw,cap_net_bind_service=ep marked/marked/echo
take marked "$(command -v getcap)"
tar -cf layer.tar --xattrs --xattrs-include='*' -C marked .
umoci raw add-layer --image oci:base --tag box layer.tar
load box
run() { dvs run --pull never --image box "$@"; }
# Runs a command with pipes that belong to the user of dvs, as those of that user's shell would.
own_pipes() { for fd in 0 1; do [ ! -p /dev/fd/$fd ] || chown --reference . /dev/fd/$fd; done; "$@"; }
dvs node start >/dev/null

echo '== groups and file capabilities'
groups='grep ^Groups: /proc/self/status | xargs'
prints 'Groups: 50 998' run -u app -- sh -c "$groups"
prints 'Groups: 7' run -u 5:7 -- sh -c "$groups"
prints started run -u app -- /marked/echo started
[ "$rootless" ] || says 0 cap_net_bind_service,cap_net_raw=ep run -- "$(command -v getcap)" /marked/echo

echo '== the reaper'
for user in root app; do
    prints 'A=1 in out reloaded' own_pipes run -i -u $user -e A=1 -- sh -c 'trap "echo reloaded; exit 0" HUP
        tr "\0" "\n" </proc/1/environ | grep ^A=; cat /proc/1/fd/0; echo out >/proc/1/fd/1
        kill -HUP 1; sleep 600 & wait' < <(echo in)
done
says 143 '' run -- sh -c 'kill 1; exec sleep 600'
prints '0 1 2 /memfd:init (deleted) / 1 1' run -- sh -c 'ls /proc/1/fd; readlink /proc/1/exe; readlink /proc/1/cwd; cut -d " " -f 5,6 /proc/1/stat'
prints same run --cap-drop CHOWN -- sh -c 'confinement() {
        grep -E "^(Cap|Seccomp|Uid|Gid|Groups)" "$1/status"; cat "$1/environ"; for it in "$1"/ns/*; do readlink "$it"; done
    }
    [ "$(confinement /proc/1)" = "$(confinement /proc/$$)" ] && ! (echo >>/proc/1/exe) 2>/dev/null && echo same'
run -d --name reaped -u app -- sh -c 'trap "exit 3" TERM; echo ready; sleep 600 & wait'
eventually holds . sh -c 'dvs logs reaped | jq -R .'
prints 'Groups: 8' dvs exec -u 0:8 reaped -- sh -c "$groups"
dvs exec reaped -- sh -c 'echo tick >/proc/1/fd/1'
dvs checkpoint create reaped saved
dvs start --checkpoint saved reaped
dvs exec -d reaped -- kill 1
prints 3 dvs wait reaped
prints 'ready tick' dvs logs reaped

echo '== the program as pid 1'
prints '1 alive' run --init=false -u app -- sh -c 'echo $$; kill 1; kill -9 1; sh -c "kill -STOP 1"; echo alive'
says 42 '' run --init=false -v out:/out -- sh -c 'sleep 600 & exec 3>/out/file; echo written >&3; exit 42'
prints written run -v out:/out -- cat /out/file
says 127 'missing: command not found' run --init=false -- missing
prints '/dev/pts/0' sh -c 'dvs run --pull never --image box --init=false -t -- tty | tr -d "\r"'
says 125 '--init=false does not work' dvs run --init=false --instances 2 -- true
run -d --name boot --init=false --stop-signal USR2 -- sh -c 'printf "%s\n" "::respawn:/bin/sleep 600" "::shutdown:/bin/touch /halted" >/etc/inittab; exec init'
eventually dvs exec boot -- pidof sleep
prints '1 2' query '(map(.pid) | min), length' dvs ps --json boot
orphan=$(dvs exec boot -- sh -c 'true & echo $!')
eventually dvs exec boot -- test ! -e "/proc/$orphan"
dvs pause boot
dvs unpause boot
says 125 'its program is pid 1' dvs checkpoint create boot refused
dvs stop -t 600 boot
prints 0 dvs wait boot
dvs cp boot:/halted halted

run -d --name deaf --init=false -- sh -c 'trap "exit 5" USR1; echo ready; sleep 600 & wait'
eventually holds . sh -c 'dvs logs deaf | jq -R .'
dvs kill -s TERM deaf
dvs node restart --all
dvs exec deaf -- true
dvs restart -t 0 deaf
eventually dvs exec deaf -- pidof sleep
dvs kill -s USR1 deaf
prints 5 dvs wait deaf
dvs start deaf
dvs kill deaf
prints 137 dvs wait deaf

echo '== a killed keeper'
parent() { awk '/^PPid:/ { print $2 }' "/proc/$1/status"; }
is_gone() { [ ! -e "/proc/$1/ns/mnt" ]; }
run -d --name changed --init=false -- su app -c "exec sleep 600.$$"
eventually pgrep -xf "sleep 600.$$"
init=$(pgrep -xf "sleep 600.$$")
keeper=$(parent "$(parent "$init")")
daemon=$(parent "$keeper")
# The daemon would kill pid 1 too.
kill -STOP "$daemon"
kill -KILL "$keeper"
eventually is_gone "$init"
kill -CONT "$daemon"
prints 137 dvs wait changed

echo '== compose'
project() { printf 'services: {one: {image: box, stop_grace_period: 0s, command: sleep 600%s}}\n' "$1" >compose.yaml; dvs up -p init; }
for setting in ', init: false=sleep' '=init'; do
    project "${setting%=*}"
    prints "${setting#*=}" dvs exec init-one -- cat /proc/1/comm
done
# Earlier releases ignored init: false, and their containers have no label for it.
mapfile -t labels < <(query '.[0].labels | del(.["dvs.init"]) | to_entries[] | "--label=\(.key)=\(.value)"' dvs inspect init-one)
dvs rm -f init-one
run -d --name init-one --stop-timeout 0 "${labels[@]}" -- sleep 600
says 0 'replace them with --force-recreate' project ', init: false'
prints init dvs exec init-one -- cat /proc/1/comm
dvs down -p init
