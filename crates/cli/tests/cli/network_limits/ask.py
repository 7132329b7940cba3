"""Prints what greeters say over TCP and UDP, or why they do not: HOST:PORT..."""
from apart import *

def ask(kind, host, port):
    s = socket.socket(socket.AF_INET6 if ':' in host else socket.AF_INET, kind)
    if ':' in host: s.setsockopt(socket.IPPROTO_IPV6, 25, 1)  # IPV6_RECVERR: UDP hears of missing routes
    s.connect((host, int(port))); s.send(b'')
    print(s.recv(99).decode())
    if kind == socket.SOCK_DGRAM:
        data = os.urandom(60000); s.send(data)
        assert s.recv(70000) == data

for address in sys.argv[1:]:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        if (said := outcome(ask, kind, *address.rsplit(':', 1))) != 'ok': print(said)
