"""Root of the container tries to mark, spoof, sniff, reroute, and reach a port of the host's loopback."""
from apart import *
from socket import *
import ctypes, struct
PORT = int(sys.argv[1])

def through_device(kind, family=AF_INET):
    s = socket(family, kind); s.setsockopt(SOL_SOCKET, SO_BINDTODEVICE, b'eth0'); s.settimeout(0.2)
    return s

def add_rule(netlink):
    netlink.send(struct.pack('IHHII8BI', 28, 32, 0x405, 1, 0, AF_INET, 0, 0, 0, 254, 0, 0, 1, 0))
    return -struct.unpack_from('i', netlink.recv(999), 16)[0]

def attack():
    assert os.getuid() == 0
    assert outcome(udp().setsockopt, SOL_SOCKET, SO_MARK, 0x10002) == 'EPERM'
    mark = [(SOL_SOCKET, SO_MARK, struct.pack('I', 0x10002))]
    assert outcome(udp().sendmsg, [b'x'], mark, 0, ('127.0.0.1', 9)) == 'EPERM'
    assert outcome(udp().setsockopt, IPPROTO_IP, IP_TRANSPARENT, 1) == 'EPERM'
    assert outcome(socket().setsockopt, IPPROTO_TCP, 19, 1) == 'EPERM', 'TCP_REPAIR'
    assert outcome(socket, AF_PACKET, SOCK_RAW) == 'EPERM'
    assert outcome(socket, AF_INET, SOCK_RAW, IPPROTO_TCP) == 'EPERM'
    assert outcome(open, '/proc/sys/net/ipv4/ip_local_port_range', 'w') in ('EACCES', 'EROFS', 'EPERM')
    assert add_rule(socket(AF_NETLINK, SOCK_RAW)) == errno.EPERM
    free = udp(); free.setsockopt(IPPROTO_IP, 15, 1); free.bind(('192.0.2.1', 0))  # IP_FREEBIND
    assert outcome(free.sendto, b'x', ('10.77.0.1', 9)) == 'ENETUNREACH'
    for host in ('127.0.0.1', '0.0.0.0', '10.77.0.1', '10.77.0.53'):
        assert outcome(socket().connect, (host, PORT)) == 'ECONNREFUSED', host
        assert outcome(through_device(SOCK_STREAM).connect, (host, PORT)) != 'ok', host
        for s in (udp(), through_device(SOCK_DGRAM)): outcome(s.sendto, b'x', (host, PORT))
    assert outcome(socket, AF_INET6, SOCK_RAW, IPPROTO_TCP) == 'EPERM'
    assert outcome(udp(AF_INET6).setsockopt, IPPROTO_IPV6, 75, 1) == 'EPERM', 'IPV6_TRANSPARENT'
    for host in ('::1', '::', 'fd77::1', '::ffff:127.0.0.1', '::127.0.0.1'):
        assert outcome(through_device(SOCK_STREAM, AF_INET6).connect, (host, PORT)) != 'ok', host
        for s in (udp(AF_INET6), through_device(SOCK_DGRAM, AF_INET6)): outcome(s.sendto, b'x', (host, PORT))
    # All capabilities in a user namespace of its own are none over the container's network.
    if ctypes.CDLL(None).unshare(0x10000000) == 0:
        assert outcome(udp().setsockopt, SOL_SOCKET, SO_MARK, 0x10002) == 'EPERM'
        assert outcome(socket, AF_PACKET, SOCK_RAW) == 'EPERM'

def server():
    victim = udp(AF_INET6); victim.bind(('::', 7))
    yield attack()
    yield victim.recv(99)

def client(step):
    # Unlike IPv4, the kernel lets anybody send from any address.
    forged = udp(AF_INET6); forged.setsockopt(IPPROTO_IP, 15, 1); forged.bind(('2001:db8::1', 0))
    forged.sendto(b'forged', ('fd77::1', 7))
    udp(AF_INET6).sendto(b'true', ('fd77::1', 7))
    assert step() == b'true'
    attack()

run(server, client)
