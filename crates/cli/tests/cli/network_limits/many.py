"""10,000 connections to one server, which are more than a node's share of the ports; then no descriptor."""
from apart import *

def server():
    listener, held, echo = socket.create_server(('127.0.0.1', 80), backlog=1024), [], udp()
    echo.bind(('127.0.0.1', 7))
    while len(held) < 10000:
        yield
        held += [listener.accept() for _ in range(500)]
    yield len({peer for _, peer in held})
    yield echo.sendto(*echo.recvfrom(9))
    for connection, peer in held: connection.send(b'%d' % peer[1])
    yield

def begin():
    s = socket.socket(); s.setblocking(False)
    assert outcome(s.connect, ('127.0.0.1', 80)) == 'EINPROGRESS'
    s.setblocking(True)
    return s

def client(step):
    held = []
    while len(held) < 10000:
        held += [begin() for _ in range(500)]
        accepted = step()
    assert accepted == 10000
    # Answers find a port of a leased block, too.
    asker = udp(); asker.sendto(b'x', ('127.0.0.1', 7)); step()
    assert asker.getsockname()[1] >= 46888 and asker.recv(9) == b'x'
    # Only now: this burst can overflow the queue of a device, which TCP mends and a datagram would not survive.
    step()
    assert all(int(s.recv(9)) == s.getsockname()[1] for s in held)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
    assert outcome(socket.socket) == 'EMFILE'

run(server, client)
