"""Plays the outside, in network and mount namespaces of its own. Functions called guest_* run in containers."""
import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

HOST, SECOND, PORT = '192.0.2.1', '192.0.2.2', 7000
PUBLISHED = f'-p{PORT}:{PORT}'
MUCH = 12_000_000
socket.setdefaulttimeout(25)


@contextlib.contextmanager
def container(guest, nodes, *options):
    """The guest is on another node than the home, if there is one."""
    run = [os.environ['DVS'], 'run', f'--nodes={nodes}', '--place=spread', *options]
    program = ['sh', '-c', f'python3 -u outside.py {guest.__name__}; exit']
    with subprocess.Popen(run + ['--'] + program, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as command:
        try:
            yield command
        finally:
            command.terminate()
            command.wait()


@contextlib.contextmanager
def server(*arguments):
    with container(*arguments) as command:
        assert command.stdout.readline(), command.communicate()
        yield command


def same(found, wanted):
    assert found == wanted, found


def ends_well(command):
    same((command.communicate(), command.wait()), (('', ''), 0))


def clients(port=PORT):
    listener = socket.create_server(('', port))
    listener.settimeout(None)
    print('ready')
    while True:
        yield listener.accept()[0]


def read_all(connection, pause=0):
    count = 0
    try:
        while piece := connection.recv(1 << 16):
            count += len(piece)
            time.sleep(pause)
    except ConnectionResetError:
        return count, 'reset'
    return count, 'end'


def begin_connect(address):
    client = socket.socket()
    client.setblocking(False)
    client.connect_ex(address)
    time.sleep(0.002)
    return client


def guest_uploads():
    socket.create_connection((HOST, PORT)).sendall(bytes(MUCH))


def guest_serves_once():
    next(clients()).sendall(bytes(MUCH))


def what_was_sent_before_the_end_arrives():
    for nodes in 1, 2:
        with socket.create_server((HOST, PORT)) as listener, container(guest_uploads, nodes) as command:
            same(read_all(listener.accept()[0], 0.01), (MUCH, 'end'))
            ends_well(command)
        with server(guest_serves_once, nodes, PUBLISHED) as command:
            same(read_all(socket.create_connection((HOST, PORT)), 0.01), (MUCH, 'end'))
            ends_well(command)


def guest_fills_the_way():
    connection = socket.create_connection((HOST, PORT))
    connection.settimeout(3)
    with contextlib.suppress(TimeoutError):
        while True:
            connection.send(bytes(1 << 16))


def a_reader_that_stalls_is_reset():
    with socket.create_server((HOST, PORT)) as listener, container(guest_fills_the_way, 1) as command:
        connection, _ = listener.accept()
        assert 'connections that are reset: 1' in command.communicate()[1]
        same(read_all(connection)[1], 'reset')


def guest_resets():
    for client in clients():
        client.recv(1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0))
        client.close()


def guest_is_reset():
    connection = socket.create_connection(('server', PORT))
    connection.send(b'?')
    same(read_all(connection), (0, 'reset'))


def a_reset_between_neighbours_is_one():
    subprocess.run([os.environ['DVS'], 'node', 'start', '--count=2'], check=True, capture_output=True)
    try:
        for servers, nodes in (1, 2), (2, 1):
            with server(guest_resets, servers, '--network=both', '--name=server'):
                with container(guest_is_reset, nodes, '--network=both') as command:
                    ends_well(command)
    finally:
        subprocess.run([os.environ['DVS'], 'node', 'stop', '--all'], check=True, capture_output=True)


def guest_declines():
    for client in clients():
        client.recv(1)
        time.sleep(0.03)
        client.send(b'too large')
        client.close()


def an_answer_comes_before_the_reset():
    with server(guest_declines, 2, PUBLISHED):
        for _ in range(20):
            connection = socket.create_connection((HOST, PORT))
            with contextlib.suppress(ConnectionError):
                connection.sendall(bytes(4 * MUCH))
            same(read_all(connection)[0], len('too large'))


def guest_gives_up_often():
    for port in range(1, 700):
        begin_connect(('198.51.100.2', port)).close()
    socket.create_connection((HOST, PORT))


def silent_hosts_keep_nobody_from_others():
    subprocess.run('ip link add void type veth peer name deaf; ip link set void up arp off; ip link set deaf up;'
                   'ip address add 198.51.100.1/24 dev void', shell=True, check=True)
    with socket.create_server((HOST, PORT)), container(guest_gives_up_often, 1) as command:
        ends_well(command)


def guest_neglects_a_port():
    with socket.create_server(('', PORT + 1), backlog=1):
        for client in clients():
            client.close()


def a_port_that_does_not_accept_holds_up_no_other():
    for nodes in 1, 2:
        with server(guest_neglects_a_port, nodes, PUBLISHED, f'-p{PORT + 1}:{PORT + 1}'):
            waiting = [begin_connect((HOST, PORT + 1)) for _ in range(100)]
            same(read_all(socket.create_connection((HOST, PORT))), (0, 'end'))
            waiting.clear()


def resolver(address, works):
    """Answers every question with HOST, or with SERVFAIL (RFC 1035)."""
    def serve():
        while True:
            question, client = own.recvfrom(512)
            header = struct.pack('>5H', 0x8180 if works else 0x8182, 1, works, 0, 0)
            record = struct.pack('>3HIH4s', 0xc00c, 1, 1, 0, 4, socket.inet_aton(HOST))
            own.sendto(question[:2] + header + question[12:] + record * works, client)

    own = socket.socket(type=socket.SOCK_DGRAM)
    own.settimeout(None)
    own.bind((address, 53))
    threading.Thread(target=serve, daemon=True).start()


def guest_resolves():
    same(socket.gethostbyname('there.example'), HOST)


def the_next_resolver_is_asked():
    resolver('127.0.0.1', True)
    resolver('127.0.0.2', False)
    Path('resolv').touch()
    subprocess.run(['mount', '--bind', 'resolv', '/etc/resolv.conf'], check=True)
    for listed in '', '127.0.0.2 127.0.0.1', '127.0.0.3 2001:db8::1 127.0.0.1':
        Path('resolv').write_text(''.join(f'nameserver {address}\n' for address in listed.split()))
        with container(guest_resolves, 1) as command:
            ends_well(command)


def guest_echoes():
    own = socket.socket(type=socket.SOCK_DGRAM)
    own.bind(('', PORT))
    print('ready')
    own.sendto(*own.recvfrom(9))
    signal.pause()


def datagrams_are_answered_from_the_address_asked():
    for address in '', '0.0.0.0:':
        with server(guest_echoes, 1, f'-p{address}{PORT}:{PORT}/udp'):
            client = socket.socket(type=socket.SOCK_DGRAM)
            client.bind((HOST, 0))
            client.sendto(b'?', (SECOND, PORT))
            same(client.recvfrom(9), (b'?', (SECOND, PORT)))


if not sys.argv[1].startswith('guest_'):
    subprocess.run(f'ip link set lo up; ip address add {HOST} dev lo; ip address add {SECOND} dev lo', shell=True, check=True)
globals()[sys.argv[1]]()
