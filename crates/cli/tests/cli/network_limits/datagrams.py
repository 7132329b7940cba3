"""Fragments, broadcast and multicast between nodes; what cannot be is refused as by Linux."""
from apart import *
GROUP = '239.1.2.3'

def server():
    s = udp(); s.bind(('', 7))
    s.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(GROUP) + bytes(4))
    yield
    while True: yield s.sendto(*s.recvfrom(70000))

def client(step):
    s = udp(); s.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    for host in ('127.0.0.1', '10.77.0.1', '255.255.255.255', GROUP):
        for data in (b'', os.urandom(65507)):
            s.sendto(data, (host, 7)); step()
            assert s.recv(70000) == data, host
    assert outcome(s.sendto, bytes(65508), ('127.0.0.1', 7)) == 'EMSGSIZE'
    assert outcome(udp().bind, ('', 7)) == 'EADDRINUSE'
    assert outcome(udp().bind, ('192.0.2.1', 8)) == 'EADDRNOTAVAIL'
    for host in ('127.0.0.1', '10.77.0.1'):
        ping = socket.socket(type=socket.SOCK_DGRAM, proto=socket.IPPROTO_ICMP)
        ping.sendto(b'\x08' + bytes(7) + b'hello', (host, 0))
        assert ping.recv(99).endswith(b'hello')

run(server, client)
