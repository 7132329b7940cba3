"""Guests of the tests in elasticity.rs. The argument names a function."""
import os
import select
import socket
import subprocess
import sys
import time

ADDRESSES = [
    (socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", 7001)),
    (socket.AF_INET, socket.SOCK_DGRAM, ("127.0.0.1", 7002)),
    (socket.AF_UNIX, socket.SOCK_STREAM, "/tmp/stream"),
    (socket.AF_UNIX, socket.SOCK_STREAM, "\0stream"),
    (socket.AF_UNIX, socket.SOCK_DGRAM, "/tmp/datagrams"),
    (socket.AF_UNIX, socket.SOCK_DGRAM, "\0datagrams"),
]


def server():
    """Echoes on every kind of socket."""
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


def await_stop():
    open("ready", "w").close()
    while not os.path.exists("stop"):
        time.sleep(0.02)


def pinned():
    """Holds a netlink socket, which cannot migrate."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW):
        await_stop()


def fork():
    """Has a child whose pid is from this node's block."""
    child = os.fork()
    if child == 0:
        await_stop()
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    open("reaped", "w").close()


def streams():
    return [(socket.socket(family, kind), address) for family, kind, address in ADDRESSES[0:3:2]]


def send():
    for own, address in streams():
        own.connect(address)
        own.sendall(bytes(10000))


def receive():
    """Reads what `send` wrote only after that has ended and the test says so."""
    servers = streams()
    for own, address in servers:
        own.bind(address)
        own.listen()
    subprocess.run(["python3", sys.argv[0], "send"], check=True)
    connections = [own.accept()[0] for own, _ in servers]
    await_stop()
    print(*(len(connection.makefile("rb").read()) for connection in connections))


globals()[sys.argv[1]]()
