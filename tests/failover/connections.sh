# shellcheck shell=bash source=/dev/null disable=SC2016,SC2094,SC2154 # The guests expand their own variables; run sets here and top.
# A home moves between the nodes of one host, while every kind of connection streams through it and commands follow it.
echo 'hosts: files dns' >/run/nsswitch.conf
ip link add outside up type bridge
ip address add 192.0.2.1/24 dev outside
dvs node start --count 3 >/dev/null
dvs volume create shared >/dev/null
dvs run -v shared:/shared -- sh -c 'cat >/shared/echo.py' <"$here/../failover/echo.py"
shared=$(dirname "$(find "$DVS_STATE_DIR/volumes" -name echo.py)")
start() { env -C / dvs run -d -v shared:/shared -w /shared --network net --name "$@" >/dev/null; }
outside() { env -C "$shared" python3 echo.py "$@"; }
listens() { dvs exec "$1" -- bash -c ': </dev/tcp/127.0.0.1/7'; }

env -C "$shared" python3 echo.py serve 7007 &
server=$!
start peer --nodes 1 -- python3 echo.py serve 7
eventually listens peer
eventually bash -c ': </dev/tcp/192.0.2.1/7007'
start it --nodes 3 --place home -p 7000:7 -- bash -c '
    python3 echo.py serve 7 &
    python3 echo.py check outbound 192.0.2.1 7007 & first=$!
    python3 echo.py check to-peer peer 7 & second=$!
    for ((line = 0; line < 1000000; line++)); do echo $line; [ -e stop ] && break; sleep 0.05; done
    wait $first $second; until [ -e end ]; do sleep 0.05; done; exit 7'
eventually listens it
outside check published 127.0.0.1 7000 >published &
clients=($!)
dvs exec peer -- python3 echo.py check from-peer it 7 >from-peer &
clients+=($!)
dvs wait it >status &
followers=($!)
dvs logs -f it >followed &
followers+=($!)
(dvs attach it </dev/null >attached 2>/dev/null || echo $? >attach-status) &
followers+=($!)
await_progress() {
    rm -f "$shared"/*.going
    for name in outbound to-peer published from-peer "$@"; do eventually test -e "$shared/$name.going"; done
}
await_progress
eventually test -s attached

echo '== a connection to the outside leaves its remote port free for a listener, also after a move'
listen_on_remote_port() { dvs exec it -- python3 -c 'import socket; socket.create_server(("", 7007))'; }
listen_on_remote_port
dvs migrate it --to n2
await_progress
listen_on_remote_port

echo '== moves with the server on a third node'
dvs migrate it "$(dvs ps it --json | jq '.[] | select(.command | test("^python3 echo.py serve")) | .pid')" --to n3
outside check relayed 127.0.0.1 7000 >relayed &
clients+=($!)
dvs exec peer -- python3 echo.py check from-far-peer it 7 >from-far-peer &
clients+=($!)
await_progress relayed from-far-peer
for node in n3 n1 n2; do
    dvs migrate it --to $node
    await_progress relayed from-far-peer
done

echo '== a drain counts what enters at its node'
dvs migrate it --to n3
await_progress relayed from-far-peer
timeout 2 dvs node drain --migrate --wait n2 2>warning && die 'the drain did not wait'
says 0 'still enter at n2: 2; waiting' cat warning
touch "$shared/stop"
for client in "${clients[@]}"; do wait "$client"; done
prints 'published ok from-peer ok relayed ok from-far-peer ok' cat published from-peer relayed from-far-peer
dvs node drain --migrate --wait n2 >/dev/null

touch "$shared/end"
for follower in "${followers[@]}"; do wait "$follower"; done
prints '7 7' cat status attach-status
prints 'outbound ok to-peer ok' sh -c 'grep ok followed | sort'
grep -v ok followed | cmp - <(seq 0 "$(grep -v ok followed | tail -n 1)")
cmp followed <(dvs logs it)
cmp attached <(tail -n "$(wc -l <attached)" followed)
kill $server

echo '== unread input prevents a checkpoint, and moves along after its writer has detached'
start reader --nodes 1 -i -- sh -c 'until [ -e read ]; do sleep 0.05; done; read -r line; echo "$line"'
printf 'typed\n\020\021' | dvs attach reader
says 125 'input that it has not read' dvs checkpoint create reader refused
dvs migrate reader --to n3
touch "$shared/read"
prints 0 dvs wait reader
prints typed dvs logs reader

echo '== attach reports input that it could not deliver'
start deaf --nodes 1 -i -- sh -c 'exec <&-; touch closed; exec sleep 1000'
eventually test -e "$shared/closed"
says 125 'input has not reached' sh -c 'printf "typed\n\020\021" | dvs attach deaf'
# The writer ends only after attach has read more than a pipe holds.
says 137 'input has not reached' sh -c '{ head -c 500000 /dev/zero; dvs kill deaf >/dev/null; } | dvs attach deaf'

echo '== input that is typed during a move arrives'
dvs node resume n2 >/dev/null
start echo --nodes 1 -i -- sed -u '/^end$/q'
type_lines() { for ((line = 1; ; line++)); do [ -e moved ] && break; echo "$line"; sleep 0.01; done; echo end; }
type_lines | tee sent | dvs attach echo >received &
eventually test -s received
for node in n2 n3 n1; do dvs migrate echo --to $node; done
touch moved
wait $!
cmp sent received
