"""Both ends of connections that must outlive a move.

serve PORT: echoes every connection.
check NAME HOST PORT: streams numbered bytes through an echo server until the file `stop` exists, and compares them.
It creates NAME.going whenever it has made progress, and prints "NAME ok" at its end.
"""
import os
import socket
import sys
import threading
import time

PATTERN = bytes(range(251)) * 1000


def echo(connection: socket.socket) -> None:
    addresses = connection.getsockname(), connection.getpeername()
    with connection:
        while data := connection.recv(1 << 16):
            assert (connection.getsockname(), connection.getpeername()) == addresses
            connection.sendall(data)


def serve(port: str) -> None:
    listener = socket.create_server(("", int(port)), family=socket.AF_INET6, dualstack_ipv6=True)
    while True:
        threading.Thread(target=echo, args=[listener.accept()[0]], daemon=True).start()


def check(name: str, host: str, port: str) -> None:
    """The reader is slower than the writer, so all buffers are full."""
    def write() -> None:
        while not os.path.exists("stop"):
            connection.sendall(PATTERN)
            sent[0] += len(PATTERN)
        connection.shutdown(socket.SHUT_WR)
    connection, sent, received = socket.create_connection((host, int(port))), [0], 0
    threading.Thread(target=write, daemon=True).start()
    while data := connection.recv(100_000):
        assert data == PATTERN[received % 251:][:len(data)], f"wrong bytes after {received}"
        received += len(data)
        open(f"{name}.going", "w").close()
        if not os.path.exists("stop"):
            time.sleep(0.02)
    assert received == sent[0], (received, sent)
    print(name, "ok", flush=True)


globals()[sys.argv[1]](*sys.argv[2:])
