"""Holds every kind of state that moves, and checks all of it in each round."""
import ctypes
import fcntl
import mmap
import os
import resource
import select
import signal
import socket
import stat
import struct
import tempfile
import threading
import time

from common import ready, rounds, same

libc = ctypes.CDLL(None, use_errno=True)
checks = []


def check(setup):
    """Runs a generator to its first yield now, and to the next one in each round."""
    steps = setup()
    next(steps)
    checks.append(steps)


def call(function, *arguments):
    result = function(*arguments)
    assert result >= 0, os.strerror(ctypes.get_errno())
    return result


def timespecs(milliseconds):
    return struct.pack('4q', 0, milliseconds * 10**6, 0, milliseconds * 10**6)


@check
def identity():
    def read():
        with open('/proc/self/status') as file:
            keys = ('Name', 'Umask', 'Uid', 'Gid', 'Cap', 'NoNewPrivs', 'SigIgn', 'SigCgt')
            status = [line for line in file if line.startswith(keys)]
        with open('/proc/self/cmdline') as file:
            links = os.readlink('/proc/self/exe'), os.getcwd(), file.read()
        ids = os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0), os.nice(0)
        return status, links, ids, resource.getrlimit(resource.RLIMIT_NOFILE), sorted(os.listdir('/proc/self/fd'))
    yield
    before = read()
    while True:
        same(read(), before)
        yield


@check
def threads():
    def echo(requests, replies):
        while True:
            os.read(requests, 1)
            os.write(replies, struct.pack('i', threading.get_native_id()))
    workers = []
    for _ in range(3):
        requests, replies = os.pipe(), os.pipe()
        thread = threading.Thread(target=echo, args=(requests[0], replies[1]), daemon=True)
        thread.start()
        workers.append((thread.native_id, requests[1], replies[0]))
    while True:
        yield
        for thread, requests, replies in workers:
            os.write(requests, b'x')
            same(os.read(replies, 4), struct.pack('i', thread))


@check
def sleeping_thread():
    interruptions = []

    def sleep():
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        epoll = libc.epoll_create1(0)
        started.set()
        while True:
            interruptions.extend(filter(None, [libc.usleep(50000), libc.epoll_wait(epoll, bytes(12), 1, 50)]))
    started = threading.Event()
    threading.Thread(target=sleep, daemon=True).start()
    started.wait()
    while True:
        yield
        same(interruptions, [])


@check
def signals():
    wanted = {signal.SIGUSR2}
    signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    signal.signal(signal.SIGUSR1, print)
    signal.pthread_kill(threading.get_ident(), signal.SIGUSR2)
    while True:
        yield
        same(signal.sigtimedwait(wanted, 0).si_pid, os.getpid())
        same(signal.sigtimedwait(wanted, 0), None)
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR2)


@check
def timers():
    signal.setitimer(signal.ITIMER_REAL, 5000, 7000)
    timer, setting = ctypes.c_void_p(), ctypes.create_string_buffer(32)
    for _ in range(2):
        call(libc.timer_create, time.CLOCK_MONOTONIC, struct.pack('qii48x', 0, 0, 1), ctypes.byref(timer))
    call(libc.timer_settime, timer, 0, struct.pack('4q', 9, 0, 5000, 0), None)
    ticks = call(libc.timerfd_create, time.CLOCK_MONOTONIC, 0)
    call(libc.timerfd_settime, ticks, 0, timespecs(2), None)
    while True:
        yield
        left, interval = signal.getitimer(signal.ITIMER_REAL)
        call(libc.timer_gettime, timer, setting)
        assert 4000 < left < 5000 and interval == 7000 and 4000 < struct.unpack('4q', setting)[2] < 5000
        assert struct.unpack('Q', os.read(ticks, 8))[0] > 0


@check
def files():
    log = os.open('/tmp/log', os.O_RDWR | os.O_CREAT)
    copy, deleted, folder = os.dup(log), tempfile.TemporaryFile(buffering=0), os.open('/usr', os.O_RDONLY)
    count = 0
    while True:
        yield
        count += 1
        os.write(log, b'x')
        deleted.write(b'y')
        same((os.lseek(copy, 0, os.SEEK_CUR), os.stat('/tmp/log').st_size), (count, count))
        same(os.pread(deleted.fileno(), count + 1, 0), b'y' * count)
        assert stat.S_ISDIR(os.stat('bin', dir_fd=folder).st_mode)


@check
def memory():
    memfd = os.memfd_create('table', os.MFD_ALLOW_SEALING)
    os.ftruncate(memfd, 8192)
    fcntl.fcntl(memfd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_GROW)
    file = os.open('/tmp/mapped', os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, 8192)
    views = [mmap.mmap(memfd, 8192), mmap.mmap(file, 8192), mmap.mmap(-1, 8192),
             mmap.mmap(file, 8192, mmap.MAP_PRIVATE)]
    value = 0
    while True:
        yield
        same([view[4096] for view in views] + [os.pread(fd, 1, 4096)[0] for fd in (memfd, file)], [value] * 6)
        same(fcntl.fcntl(memfd, fcntl.F_GET_SEALS), fcntl.F_SEAL_GROW)
        value = (value + 1) % 256
        for view in views:
            view[4096] = value


@check
def queued_data_and_epoll():
    pipe, pair, event = os.pipe(), socket.socketpair(), os.eventfd(0)
    listener = socket.create_server(('127.0.0.1', 0))
    client = socket.create_connection(listener.getsockname())
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    server = listener.accept()[0]
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGRTMIN})
    queue = call(libc.signalfd, -1, struct.pack('Q120x', 1 << signal.SIGRTMIN - 1), 0)
    ends = {pipe[0]: pipe[1], pair[0].fileno(): pair[1].fileno(), event: event, server.fileno(): client.fileno()}
    epoll = select.epoll()
    for reader in *ends, queue:
        epoll.register(reader, select.EPOLLIN)
    while True:
        message = os.urandom(7) + b'\1'
        for writer in ends.values():
            os.write(writer, message)
        signal.pthread_kill(threading.get_ident(), signal.SIGRTMIN)
        yield
        select.select([server], [], [])
        same({fd for fd, _ in epoll.poll(0)}, {*ends, queue})
        same([os.read(reader, 64) for reader in ends], [message] * len(ends))
        same(len(os.read(queue, 1024)), 128)
        same(client.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY), 1)


@check
def named_sockets():
    udp = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(2)]
    udp[0].bind(('127.0.0.1', 5353))
    udp[0].settimeout(0.2)
    udp[1].connect(('127.0.0.1', 5353))
    listeners = {name: socket.socket(socket.AF_UNIX) for name in ('/tmp/socket', '\0abstract')}
    for name, listener in listeners.items():
        listener.bind(name)
        listener.listen()
    while True:
        yield
        # While the port changes nodes, datagrams wait at the destination.
        for _ in range(100):
            udp[1].send(b'x')
            if select.select([udp[0]], [], [], 0.05)[0]:
                break
        same(udp[0].recvfrom(9), (b'x', udp[1].getsockname()))
        while select.select([udp[0]], [], [], 0)[0]:
            udp[0].recv(9)
        for name, listener in listeners.items():
            with socket.socket(socket.AF_UNIX) as client:
                client.connect(name)
                listener.accept()[0].close()


@check
def inotify():
    os.mkdir('/tmp/watched')
    watches = call(libc.inotify_init1, 0)
    libc.inotify_rm_watch(watches, call(libc.inotify_add_watch, watches, b'/tmp', 0x400))
    os.read(watches, 4096)
    watch = call(libc.inotify_add_watch, watches, b'/tmp/watched', 0x100)
    while True:
        yield
        os.mkdir('/tmp/watched/new')
        same(struct.unpack_from('i', os.read(watches, 4096))[0], watch)
        os.rmdir('/tmp/watched/new')


os.umask(0o027)
os.nice(1)
resource.setrlimit(resource.RLIMIT_NOFILE, (200, 300))
call(libc.prctl, 15, b'renamed')
for steps in checks:
    next(steps)
ready()
for _ in rounds(0.02):
    for steps in checks:
        next(steps)
print('ok')
