"""Echo servers on every kind of socket (`server`), and a client of all of them (`client`)."""
import os
import select
import socket
import sys

ADDRESSES = [
    (socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", 7001)),
    (socket.AF_INET, socket.SOCK_DGRAM, ("127.0.0.1", 7002)),
    (socket.AF_UNIX, socket.SOCK_STREAM, "/tmp/stream"),
    (socket.AF_UNIX, socket.SOCK_STREAM, "\0stream"),
    (socket.AF_UNIX, socket.SOCK_DGRAM, "/tmp/datagrams"),
    (socket.AF_UNIX, socket.SOCK_DGRAM, "\0datagrams"),
]


def server():
    servers = []
    for family, kind, address in ADDRESSES:
        if isinstance(address, str) and address.startswith("/") and os.path.exists(address):
            os.unlink(address)
        servers.append(socket.socket(family, kind))
        servers[-1].bind(address)
        if kind == socket.SOCK_STREAM:
            servers[-1].listen()
    open("listening", "w").close()
    while True:
        for ready in select.select(servers, [], [])[0]:
            if ready.type == socket.SOCK_STREAM:
                with ready.accept()[0] as connection:
                    connection.send(connection.recv(16))
            else:
                ready.sendto(*ready.recvfrom(16))


def client():
    """Prints the node's ephemeral ports, which tell the nodes apart."""
    for number, (family, kind, address) in enumerate(ADDRESSES):
        with socket.socket(family, kind) as own:
            own.settimeout(30)
            if (family, kind) == (socket.AF_UNIX, socket.SOCK_DGRAM):
                own.bind(f"\0client-{os.getpid()}-{number}")
            own.connect(address)
            own.send(b"hello")
            assert own.recv(16) == b"hello", address
    with open("/proc/sys/net/ipv4/ip_local_port_range") as ports:
        print(*ports.read().split())


{"server": server, "client": client}[sys.argv[1]]()
