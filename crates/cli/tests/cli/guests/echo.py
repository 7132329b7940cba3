"""echo.py [HOST [only]]: checks the echo server of HOST, then serves TCP and UDP echo on port 7."""

import signal
import socket
import sys
import threading


def read_all(connection: socket.socket) -> bytes:
    return b"".join(iter(lambda: connection.recv(1 << 16), b""))


def check(host: str) -> None:
    data = bytes(range(256)) * 4000
    with socket.create_connection((host, 7)) as connection:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        assert read_all(connection) == data
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.sendto(b"datagram", (host, 7))
        assert client.recv(99) == b"datagram"
    try:
        socket.create_connection((socket.gethostbyname(host), 9))
    except ConnectionRefusedError:
        print(f"{host}: tcp udp refused")


def serve_datagrams(server: socket.socket) -> None:
    while True:
        server.sendto(*server.recvfrom(99))


def serve() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(42))
    datagrams = socket.socket(type=socket.SOCK_DGRAM)
    datagrams.bind(("", 7))
    threading.Thread(target=serve_datagrams, args=[datagrams], daemon=True).start()
    listener = socket.create_server(("", 7))
    while True:
        with listener.accept()[0] as connection:
            connection.sendall(read_all(connection))


if len(sys.argv) > 1:
    check(sys.argv[1])
if len(sys.argv) < 3:
    serve()
