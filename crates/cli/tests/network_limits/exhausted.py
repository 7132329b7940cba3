"""One node of three takes all ephemeral ports that it can get; the errors are those of Linux, and they pass."""
from apart import *
import time
SHARE, POOL, ANY, SERVER = 4706, 14112, ('127.0.0.1', 0), ('127.0.0.1', 80)

def fill(held, most):
    while len(held) < most:
        s = socket.socket()
        if (said := outcome(s.bind, ANY)) != 'ok': return said
        held.append(s)

def server():
    listener = socket.create_server(SERVER)
    yield
    yield outcome(socket.create_connection, SERVER)
    # Blocks are returned some seconds after their last socket has gone.
    held, end = [], time.monotonic() + 40
    while fill(held, SHARE + 100) and time.monotonic() < end: time.sleep(0.01)
    yield len(held)

def client(step):
    held = []
    assert fill(held, SHARE + POOL + 1) == 'EADDRINUSE'
    ports = {s.getsockname()[1] for s in held}
    assert len(ports) == len(held) > SHARE + POOL - 64, len(held)
    # A few may be left, in a range that the node has not turned to yet.
    for _ in range(999):
        if len(held) < SHARE + POOL: fill(held, SHARE + POOL)
    assert outcome(socket.socket().bind, ANY) == outcome(socket.socket().listen) == 'EADDRINUSE'
    assert outcome(socket.create_connection, SERVER) == 'EADDRNOTAVAIL'
    assert outcome(udp().bind, ANY) == outcome(socket.socket().bind, ('127.0.0.1', 81)) == 'ok'
    assert step() == 'ok', 'the other node has its share'
    held.clear()
    assert outcome(socket.socket().bind, ANY) == outcome(socket.create_connection, SERVER) == 'ok'
    assert step() == SHARE + 100, 'the other node gets a block'

run(server, client)
