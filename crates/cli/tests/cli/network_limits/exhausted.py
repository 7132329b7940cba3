"""One node of three takes all ephemeral ports that it can get; the errors are those of Linux, and they pass."""
from apart import *
import time
SHARE, POOL, ANY, SERVER = 4706, 14112, ('127.0.0.1', 0), ('127.0.0.1', 80)

def fill(held, most, listener):
    """Connections that nobody accepts keep their ports."""
    while len(held) < most:
        s = socket.socket(); s.setblocking(False)
        if (said := outcome(s.connect, listener.getsockname())) != 'EINPROGRESS': return said
        held.append(s)

def server():
    listener, deaf = socket.create_server(SERVER), socket.create_server(('127.0.0.1', 81), backlog=0)
    yield
    yield outcome(socket.socket().bind, ANY)
    # Blocks are returned some seconds after their last socket has gone.
    held, end = [], time.monotonic() + 40
    while fill(held, SHARE + 100, deaf) and time.monotonic() < end: time.sleep(0.01)
    yield len(held)

def client(step):
    held, deaf = [], socket.create_server(('127.0.0.1', 82), backlog=0)
    assert fill(held, SHARE + POOL + 1, deaf) == 'EADDRNOTAVAIL'
    assert len({s.getsockname()[1] for s in held}) == len(held) > SHARE + POOL - 64, len(held)
    # A few may be left, in a range that the node has not turned to yet.
    for _ in range(999): fill(held, SHARE + POOL, deaf)
    assert len(held) == SHARE + POOL
    assert outcome(socket.socket().bind, ANY) == outcome(socket.socket().listen) == 'EADDRINUSE'
    assert outcome(udp().bind, ANY) == outcome(socket.socket().bind, ('127.0.0.1', 83)) == 'ok'
    assert outcome(socket.create_connection, SERVER) == 'ok', 'a port serves once for each address'
    assert step() == 'ok', 'the other node has its share'
    held.clear()
    assert outcome(socket.socket().bind, ANY) == 'ok' and fill(held, 1, deaf) is None
    deaf.close(); held.clear()
    assert step() == SHARE + 100, 'the other node gets a block'

run(server, client)
