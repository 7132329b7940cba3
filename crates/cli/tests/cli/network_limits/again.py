"""A socket that has led to another node connects anew, to its own: after a refusal, and after dissolving."""
from apart import *
import ctypes

def connects_here(s, port):
    with socket.create_server(('127.0.0.1', port)) as own:
        s.connect(('127.0.0.1', port)); s.send(b'x')
        assert own.accept()[0].recv(1) == b'x'

def dissolve(s):
    assert ctypes.CDLL(None).connect(s.fileno(), bytes(16), 16) == 0

def server():
    listener = socket.create_server(('127.0.0.1', 80))
    yield
    # This node has marked nothing itself: the connection has its mark from the client.
    accepted = listener.accept()[0]
    dissolve(accepted); outcome(accepted.recv, 1)
    connects_here(accepted, 81)
    listener.close()
    yield

def client(step):
    first = socket.create_connection(('127.0.0.1', 80))
    step()
    s = socket.socket(); s.settimeout(None)
    assert outcome(s.connect, ('127.0.0.1', 80)) == 'ECONNREFUSED'
    connects_here(s, 82)

run(server, client)
