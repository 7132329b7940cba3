# shellcheck shell=bash disable=SC2016,SC2154 # The containers' shells expand these; run sets rootless.
# A Unix socket of the host, mounted into a container.
make_base
take client /usr/bin/curl
mkdir -p client/{run,var}
ln -s /run client/var/run
add_layer base client client
load client
mkdir /run/server
socket=/run/server/api.sock
python3 -c '
import socket, sys
server = socket.socket(socket.AF_UNIX)
server.bind(sys.argv[1])
server.listen()
while True:
    with server.accept()[0] as client:
        client.recv(4096)
        client.sendall(b"HTTP/1.0 200 OK\r\n\r\nhello\n")
' "$socket" &
eventually curl -sf --unix-socket "$socket" http://api/
chown --reference . "$socket"
chmod 600 "$socket"
run() { dvs run --pull never --image docker://client "$@"; }
ask=(curl -sS --unix-socket /var/run/docker.sock http://api/)
mount=(-v "$socket:/var/run/docker.sock")
dvs node start --count 2 >/dev/null

echo '== access'
prints hello run "${mount[@]}" -- "${ask[@]}"
prints hello run --read-only --tmpfs /run -v "$socket:/run/docker.sock:ro" -v "$socket:/other" -- "${ask[@]}"
says 1 'Read-only' run -v "$socket:/s:ro" -- chmod 777 /s
says 7 '' run "${mount[@]}" -u app -- "${ask[@]}"
chmod 666 "$socket"
prints hello run "${mount[@]}" -u app -- "${ask[@]}"
says 7 '' run -- "${ask[@]}"
says 7 '' run -v /run/server:/run:ro -- curl -sS --unix-socket /run/api.sock http://api/
prints hello dvs run "${mount[@]}" -- "${ask[@]}"

echo '== a detached container'
run -d --name proxy --mount "type=bind,src=$socket,dst=/var/run/docker.sock" -- sleep 600
dvs node restart --all
dvs exec proxy -- sh -c 'touch /run/other; mv /run/other /run/renamed; ls /run'
prints hello dvs exec proxy -- "${ask[@]}"
dvs stop -t 0 proxy
mv "$socket" "$socket.moved"
says 125 'start its server first' dvs start proxy
dvs cp proxy:/run/renamed renamed
mv "$socket.moved" "$socket"
dvs start proxy
prints hello dvs exec proxy -- "${ask[@]}"
dvs rm -f proxy
run -d --name saved --tmpfs /run -v "$socket:/run/docker.sock" -- sleep 600
dvs checkpoint create saved saved
dvs start --checkpoint saved saved
prints hello dvs exec saved -- "${ask[@]}"

echo '== refusals'
says 125 'only in a container of one node' run "${mount[@]}" --nodes 2 -- true
says 125 'only in a container of one node' run "${mount[@]}" --nodes 1:2 -- true
says 125 'only in a container of one node' run "${mount[@]}" --place spread -- true
says 125 'a single file is shared as ro or rw' run -v "$socket:/s:cow" -- true
