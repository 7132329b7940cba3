"""whole.py DESTINATION...: each check has its process tree moved to these in turn, and finds its state unchanged.

A destination is a node, or `checkpoint`.
"""
import ctypes
import mmap
import os
import resource
import select
import signal
import socket
import sqlite3
import stat
import struct
import subprocess
import sys
import tempfile
import termios
import time

from common import move, request_move, same, spawn

ROUTE = sys.argv[1:]
libc = ctypes.CDLL(None, use_errno=True)
libc.shmat.restype = ctypes.c_void_p
CHECKS = []
check = CHECKS.append


def travel():
    for destination in ROUTE:
        move(destination)
        yield destination


def serve(work):
    """Starts a child. Returns a function that has it do `work`, and waits for that."""
    (orders, order), (results, result) = os.pipe(), os.pipe()

    def child():
        os.close(order)
        while os.read(orders, 1):
            work()
            os.write(result, b'.')
    spawn(child)
    os.close(result)
    return lambda: same((os.write(order, b'.'), os.read(results, 1)), (1, b'.'))


def receive_all(connection):
    return b''.join(iter(lambda: connection.recv(1 << 16), b''))


@check
def large_and_sparse_shared_memory_stays_shared():
    anonymous, sparse, data = mmap.mmap(-1, 200 << 20), os.memfd_create('sparse'), os.urandom(3 << 20)
    anonymous[-len(data):] = data
    os.pwrite(sparse, data, 1 << 40)
    os.lseek(sparse, 5, os.SEEK_SET)

    def count():
        anonymous[0] += 1
    call = serve(count)
    for turn, _ in enumerate(travel(), 1):
        call()
        same((anonymous[0], os.lseek(sparse, 0, os.SEEK_CUR)), (turn, 5))
        assert anonymous[-len(data):] == data == os.pread(sparse, len(data) + 1, 1 << 40)


@check
def pidfds_name_the_same_processes():
    children = [subprocess.Popen(['sleep', '1000']), subprocess.Popen(['false'])]
    running, ended = (os.pidfd_open(it.pid) for it in children)
    select.select([ended], [], [])
    for _ in travel():
        same(select.select([running, ended], [], [], 0)[0], [ended])
    signal.pidfd_send_signal(running, signal.SIGUSR1)
    same([os.waitid(os.P_PIDFD, it, os.WEXITED).si_status for it in (running, ended)], [signal.SIGUSR1, 1])


@check
def a_terminal_keeps_its_name_settings_jobs_and_unread_bytes():
    spare, (master, slave) = os.openpty(), os.openpty()
    for it in spare:
        os.close(it)
    name, (reports, report) = os.ttyname(slave), os.pipe()
    termios.tcsetwinsize(master, (33, 99))
    settings = termios.tcgetattr(slave)
    settings[3] &= ~termios.ECHO
    termios.tcsetattr(slave, termios.TCSANOW, settings)

    def job():
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGWINCH])
        os.setpgid(0, 0)
        os.tcsetpgrp(0, os.getpid())
        os.write(os.open('/dev/tty', os.O_WRONLY), b'ready\n')
        os.write(report, b'.')
        same(signal.sigwait([signal.SIGINT]), signal.SIGINT)
        same((signal.sigpending(), os.tcgetpgrp(os.open('/dev/tty', os.O_RDONLY))), (set(), os.getpid()))

    def leader():
        os.close(master)
        os.login_tty(slave)
        spawn(job)[1]()
    _, wait = spawn(leader)
    os.read(reports, 1)
    os.write(master, b'line\nhalf')
    for _ in travel():
        same((os.ttyname(slave), termios.tcgetwinsize(slave), termios.tcgetattr(slave)), (name, (33, 99), settings))
    os.write(master, b'\x7f\n')
    same([os.read(master, 99), os.read(slave, 99), os.read(slave, 99)], [b'ready\r\n', b'line\n', b'hal\n'])
    os.write(master, b'\x03')
    wait()


@check
def half_closed_connections_deliver_the_rest():
    with socket.create_server(('127.0.0.1', 0)) as listener:
        pairs = [(socket.create_connection(listener.getsockname()), listener.accept()[0]) for _ in range(3)]
    (client, server), (blocked, slow), (gone, left) = pairs
    client.send(b'request')
    blocked.setblocking(False)
    data = os.urandom(16 << 20)
    data = data[:blocked.send(data)]
    gone.send(b'last')
    for it in client, blocked:
        it.shutdown(socket.SHUT_WR)
    gone.close()
    for _ in travel():
        server.send(b'.')
    same((receive_all(server), receive_all(left), receive_all(slow) == data), (b'request', b'last', True))
    server.close()
    same(receive_all(client), b'.' * len(ROUTE))
    same((libc.send(client.fileno(), b'x', 1, socket.MSG_NOSIGNAL), ctypes.get_errno()), (-1, 32))


@check
def waiting_datagrams_keep_their_order_and_sender():
    for family, address in (socket.AF_INET, '127.0.0.1'), (socket.AF_INET6, '::1'):
        server, client = (socket.socket(family, socket.SOCK_DGRAM) for _ in range(2))
        server.bind(('', 0))
        client.bind((address, 0))
        messages = [b'one', b'', os.urandom(9000)] + [b'%d' % it for it in range(50)]
        for message in messages:
            client.sendto(message, (address, server.getsockname()[1]))
        list(travel())
        server.settimeout(20)
        same([server.recvfrom(9999) for _ in messages], [(it, client.getsockname()) for it in messages])
        server.sendto(b'answer', client.getsockname())
        same((client.recv(9), select.select([server], [], [], 0)[0]), (b'answer', []))


@check
def a_connected_udp_socket_stays_dual_stack():
    # getaddrinfo holds such a socket while it sorts addresses.
    server, client = (socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) for _ in range(2))
    server.bind(('::', 0))
    server.settimeout(20)
    client.connect(('::1', server.getsockname()[1]))
    name = client.getsockname()
    list(travel())
    same((client.getsockname(), client.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)), (name, 0))
    client.send(b'x')
    same(server.recvfrom(9), (b'x', name))


@check
def a_udp_socket_keeps_only_an_address_that_it_was_bound_to():
    sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(3)]
    sockets[1].bind(('127.0.0.2', 0))
    sockets[2].bind(('', 4300))
    for it in sockets:
        it.connect(('127.0.0.1', 9))
    names = [it.getsockname() for it in sockets]
    list(travel())
    same([it.getsockname() for it in sockets], names)
    for it in sockets:
        same(libc.connect(it.fileno(), bytes(16), 16), 0)
    same([it.getsockname()[0] for it in sockets], ['0.0.0.0', '127.0.0.2', '0.0.0.0'])


@check
def a_socket_pair_shows_its_creator():
    if os.stat('/proc/self').st_uid or open('/proc/self/uid_map').read().split()[2] == '1':
        return
    os.seteuid(33)
    pair = socket.socketpair()
    os.seteuid(0)
    for _ in travel():
        credentials = pair[0].getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        same(struct.unpack('3i', credentials), (os.getpid(), 33, 0))


@check
def unix_connections_keep_their_names_and_credentials():
    def view(connection):
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        return connection.getsockname(), connection.getpeername(), struct.unpack('3i', credentials)

    def connect(name, binds):
        client = socket.socket(socket.AF_UNIX)
        if binds:
            client.bind('')
        client.connect(name)
        return client

    def check_clients():
        if not clients:
            clients.extend((it, view(it)) for it in map(connect, names * 2, [False] * 2 + [True] * 2))
            connect(names[0], False).close()
        for client, before in clients:
            same(view(client), before)
            client.sendall(b'.')
    names, clients, listeners = [f'/tmp/named-{os.getpid()}', f'\0named-{os.getpid()}'], [], []
    for name in names:
        listeners.append(socket.socket(socket.AF_UNIX))
        listeners[-1].bind(name)
        listeners[-1].listen()
    call = serve(check_clients)
    call()
    accepted = [it.accept()[0] for it in listeners * 2 + listeners[:1]]
    before = list(map(view, accepted))
    for _ in travel():
        call()
        same((list(map(view, accepted)), [it.recv(1) for it in accepted]), (before, [b'.'] * 4 + [b'']))
    for name in names:
        connect(name, False).close()


@check
def deleted_files_stay_on_their_device_and_cannot_be_linked():
    files = []
    for top in '/tmp', '/dev/shm':
        os.mkdir(folder := f'{top}/gone-{os.getpid()}')
        files.append((top, open(f'{folder}/file', 'w+b', buffering=0)))
        files[-1][1].write(b'content')
        os.unlink(f'{folder}/file')
        os.rmdir(folder)
    for _ in travel():
        for top, file in files:
            same((os.fstat(file.fileno()).st_dev, os.pread(file.fileno(), 9, 0)), (os.stat(top).st_dev, b'content'))
            # AT_FDCWD and AT_SYMLINK_FOLLOW
            same(libc.linkat(-100, b'/proc/self/fd/%d' % file.fileno(), -100, f'{top}/again'.encode(), 0x400), -1)


@check
def usage_never_runs_backwards_and_the_start_time_stays():
    def read():
        own = [resource.getrusage(it)[:2] for it in scopes]
        stats = [open(f'/proc/{it}/stat').read().split() for it in (os.getpid(), child.pid)]
        return [*sum(own, ()), *os.times()[:4], *map(int, stats[0][13:17])], [it[21] for it in stats]
    scopes = resource.RUSAGE_SELF, resource.RUSAGE_THREAD, resource.RUSAGE_CHILDREN
    subprocess.run([sys.executable, '-c', 'sum(range(10 ** 7))'])
    child = subprocess.Popen(['sleep', '1000'])
    while time.process_time() < 0.3:
        pass
    usage, started = read()
    for _ in travel():
        now = read()
        same(now[1], started)
        assert all(old <= new < 2 * old + 50 for old, new in zip(usage, now[0])), (usage, now)
        usage = now[0]
    child.kill()


@check
def files_keep_their_inode_and_device_numbers():
    database = sqlite3.connect('/tmp/whole.db', isolation_level=None)
    database.execute('create table turns(node)')
    open('/tmp/closed', 'w').close()
    os.link('/tmp/closed', '/tmp/linked')
    os.makedirs('/tmp/folder/below')
    open('/dev/shm/closed', 'w').close()
    paths = ['/dev/shm/closed']
    paths += ['/tmp/whole.db', '/tmp/closed', '/tmp/linked', '/bin/sleep', '/tmp', '/tmp/folder', '/tmp/folder/below']
    before = [os.stat(path)[1:3] for path in paths]
    for destination in travel():
        database.execute('insert into turns values(?)', [destination])
        same([os.stat(path)[1:3] for path in paths], before)
    same([node for node, in database.execute('select * from turns')], ROUTE)


def identity(file):
    found = os.stat(file)
    return found.st_dev, found.st_ino, stat.S_IFMT(found.st_mode)


@check
def descriptors_keep_their_inode_and_device_numbers():
    listener = socket.create_server(f'/tmp/bound-{os.getpid()}', family=socket.AF_UNIX)
    sockets = [listener, *socket.socketpair(), socket.create_server(('127.0.0.1', 0))]
    deleted = [tempfile.TemporaryFile(dir=top) for top in ('/tmp', '/dev/shm')]
    files = [1, 2, *os.pipe(), os.memfd_create('object'), os.eventfd(0), *os.openpty(), listener.getsockname()]
    files += [it.fileno() for it in sockets + deleted] + ['/dev', '/dev/pts', '/proc']
    files += ['/scratch'] if set(ROUTE) == {'checkpoint'} else []
    before = list(map(identity, files))
    for _ in travel():
        same(list(map(identity, files)), before)
        new = identity(os.pipe()[0])
        assert new[0] == before[2][0] and new not in before, (new, before)


@check
def tmpfs_files_keep_their_inode_numbers():
    if set(ROUTE) != {'checkpoint'}:
        return
    # The numbers of these files leave gaps, which the restored files and later ones fill.
    paths = [f'/scratch/{number}' for number in range(600)]
    for path in paths:
        open(path, 'w').close()
    for path in paths[::2]:
        os.unlink(path)
    database = sqlite3.connect('/scratch/database', isolation_level=None)
    database.execute('create table turns(node)')
    before = list(map(identity, paths[1::2]))
    opened = open(paths[1])
    changed = os.stat(paths[1]).st_ctime_ns
    for _ in range(2):
        move('checkpoint')
        database.execute('insert into turns values(1)')
        same((list(map(identity, paths[1::2])), os.fstat(opened.fileno()).st_ctime_ns), (before, changed))
        for path in paths[::2]:
            open(path, 'w').close()
        found = set(map(identity, paths))
        same((len(found), {it[0] for it in found}), (len(paths), {before[0][0]}))
    os.chmod(paths[1], 0o600)
    assert os.stat(paths[1]).st_ctime_ns > changed
    same(database.execute('select count(*) from turns').fetchone(), (2,))
    for path in *paths, '/scratch/database':
        os.unlink(path)


@check
def a_connection_shows_a_creator_outside_the_tree():
    def holder():
        def creators():
            return [struct.unpack('3i', it.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)) for it in sockets]
        ours, theirs = socket.socketpair()
        spawn(lambda: socket.send_fds(theirs, [b'.'], [it.detach() for it in socket.socketpair()]))[1]()
        sockets = [*pair, *(socket.socket(fileno=it) for it in socket.recv_fds(ours, 1, 2)[1])]
        os.read(closed, 1)
        before = creators()
        assert len({before[0][0], before[2][0], os.getpid()}) == 3
        for _ in travel():
            same(creators(), before)
    pair, (closed, report) = socket.socketpair(), os.pipe()
    _, wait = spawn(holder)
    for it in pair:
        it.close()
    os.write(report, b'.')
    wait()


@check
def a_copy_keeps_hard_links_on_both_sides_of_a_move():
    subprocess.run('mkdir /tmp/tree && cd /tmp/tree && echo x >a && ln a b', shell=True, check=True)
    os.mkdir('/tmp/copy')
    open('/tmp/copy/b', 'w').close()
    pipes = {'stdin': subprocess.PIPE, 'stderr': subprocess.PIPE}
    with subprocess.Popen(['cp', '-ai', '/tmp/tree/a', '/tmp/tree/b', '/tmp/copy'], **pipes) as copy:
        same(copy.stderr.read(3), b'cp:')
        move(ROUTE[0])
        copy.communicate(b'y\n')
    same((copy.returncode, os.stat('/tmp/copy/b').st_nlink), (0, 2))


@check
def tmpfs_files_are_part_of_a_checkpoint():
    if set(ROUTE) != {'checkpoint'}:
        return
    subprocess.run('''mkdir -m 751 /scratch/d && cd /scratch/d && head -c 3000000 /dev/urandom >data && ln data again &&
        truncate -s 1G sparse && ln -s data link && mkfifo fifo && cp /bin/sleep . && touch -d 2001-01-01 . data &&
        echo shared >/dev/shm/file''', shell=True, check=True)
    listing = 'find /scratch /dev/shm -mindepth 1 -printf "%p %M %n %U %T@ %l\n" | sort; cksum /scratch/d/data'
    program, file = subprocess.Popen(['/scratch/d/sleep', '1000']), open('/dev/shm/file', 'r+b', buffering=0)
    view = mmap.mmap(file.fileno(), 6)
    libc.sem_open.restype = ctypes.c_void_p
    semaphore = ctypes.c_void_p(libc.sem_open(b'/jobs', os.O_CREAT, 0o600, 0))
    file.read(2)
    before = subprocess.check_output(listing, shell=True)
    list(travel())
    same(subprocess.check_output(listing, shell=True), before)
    view[2:] = b'ARED'
    libc.sem_post(semaphore)
    same((file.read(), open('/dev/shm/sem.jobs', 'rb').read(1), program.poll()), (b'ARED\n', b'\1', None))
    program.kill()


@check
def waiting_connections_reach_the_moved_listener():
    if 'checkpoint' in ROUTE:
        return
    listeners = [socket.create_server(('127.0.0.1', 0)), socket.create_server('/tmp/queue', family=socket.AF_UNIX)]

    def server():
        move(ROUTE[0])
        for listener in listeners:
            for number in range(3):
                connection = listener.accept()[0]
                same(receive_all(connection), b'%d' % number)
                connection.send(b'answer')
                connection.close()
    addresses, clients = [(it.family, it.getsockname()) for it in listeners], []
    go, ready = os.pipe()
    _, wait = spawn(lambda: (os.read(go, 1), server()))
    for listener in listeners:
        listener.close()
    for family, address in addresses:
        for number in range(3):
            clients.append(socket.socket(family))
            clients[-1].connect(address)
            clients[-1].send(b'%d' % number)
            clients[-1].shutdown(socket.SHUT_WR)
    os.write(ready, b'.')
    same(list(map(receive_all, clients)), [b'answer'] * 6)
    wait()


@check
def a_refused_move_loses_no_connection():
    if 'checkpoint' in ROUTE:
        return
    listener = socket.create_server(('127.0.0.1', 0))
    address = listener.getsockname()

    def server():
        # The ports have moved by the time that this is refused.
        os.open('/proc/self/status', os.O_RDONLY)
        while (connection := listener.accept()[0]).recv(1):
            connection.send(b'.')
    pid, wait = spawn(server)
    listener.close()
    answer = request_move(pid, ROUTE[0])
    while os.path.islink('request'):
        with socket.create_connection(address) as client:
            same((client.send(b'.'), client.recv(1)), (1, b'.'))
    assert '/status' in answer()
    socket.create_connection(address).close()
    wait()


@check
def system_v_segments_keep_their_keys_and_ids():
    libc.shmctl(libc.shmget(0, 1, 0o1600), 0, None)
    named, removed = libc.shmget(4712, 5 << 20, 0o1640), libc.shmget(0, 100, 0o1600)
    counters = [ctypes.c_long.from_address(libc.shmat(it, None, 0) + 8) for it in (named, removed)]
    libc.shmctl(removed, 0, None)

    def count():
        for counter in counters:
            counter.value += 1
    call = serve(count)
    for turn, _ in enumerate(travel(), 1):
        call()
        same(([it.value for it in counters], libc.shmget(4712, 0, 0)), ([turn] * 2, named))
        rows = [row.split() for row in open('/proc/sysvipc/shm')][1:]
        same([row[:4] + row[6:7] for row in rows],
             [['4712', str(named), '640', str(5 << 20), '2'], ['0', str(removed), '1600', '100', '2']])
    same(libc.shmctl(named, 0, None), 0)


for one in CHECKS:
    if os.environ.get('ONLY', '') in one.__name__:
        print(one.__name__, file=sys.stderr, flush=True)
        spawn(one)[1]()
print('ok')
