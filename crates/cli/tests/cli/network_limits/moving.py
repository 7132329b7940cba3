"""Lets a helper take two ends: of a connection whose other end echoes here, and of a client outside."""
import os, socket, sys, threading
if not sys.argv[1].endswith('/program'):
    # By this the helper tells it from the command that has started it.
    os.execv(sys.executable, [sys.executable, sys.argv[0], sys.argv[1] + '/program'])

def echo(s):
    # Else each round would wait for an acknowledgement that the muted socket has sent (docs/guides/network.md).
    s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while data := s.recv(1 << 16): s.sendall(data)
    s.close()

listener = socket.create_server(('', 80))
threading.Thread(target=echo, args=[socket.create_connection(('127.0.0.1', 80))]).start()
for _ in range(2):
    with listener.accept()[0] as end:
        print(end.fileno(), flush=True); sys.stdin.readline()
    open('closed', 'w').close()
sys.stdin.read()
