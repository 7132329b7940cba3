"""Processes with relatives."""
import fcntl
import mmap
import os
import pty
import signal
import subprocess
import sys
import termios
import traceback

from common import ready, rounds, same


def fork(function):
    pid = os.fork()
    if pid == 0:
        try:
            os._exit(function() or 0)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
    return pid


def status_of(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def tree():
    """Three descendants count in shared memory. An outsider signals one of them by its pid."""
    def count(slot):
        ids = os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0)
        os.write(replies[1], b'x')
        while os.read(requests[slot][0], 1) == b'x':
            same((os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0)), ids)
            shared[slot] = (shared[slot] + 1) % 256
            if slot == 0:
                signal.sigwait({signal.SIGUSR1})
            os.write(replies[1], b'x')

    def group_leader():
        os.setpgid(0, 0)
        return count(0)

    def session_leader():
        os.setsid()
        grandchild = fork(lambda: count(2))
        count(1)
        return status_of(grandchild)

    def root():
        nonlocal shared, requests, replies
        shared, requests, replies = mmap.mmap(-1, 4096), [os.pipe() for _ in range(3)], os.pipe()
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
        zombies = {fork(lambda: 7): 7, fork(lambda: os.kill(os.getpid(), signal.SIGTERM)): -signal.SIGTERM}
        for pid in zombies:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        children = [fork(group_leader), fork(session_leader)]
        same([os.read(replies[0], 1) for _ in requests], [b'x'] * 3)
        os.close(outsider[0])
        ready()
        for number in rounds():
            for _, writer in requests:
                os.write(writer, b'x')
            os.write(outsider[1], b'%d\n' % children[0])
            same([os.read(replies[0], 1) for _ in requests], [b'x'] * 3)
            same(list(shared[:3]), [(number + 1) % 256] * 3)
        for _, writer in requests:
            os.write(writer, b'q')
        same([status_of(pid) for pid in [*children, *zombies]], [0, 0, *zombies.values()])

    shared = requests = replies = None
    outsider = os.pipe()
    pid = fork(root)
    os.close(outsider[1])
    for line in open(outsider[0]):
        os.kill(int(line), signal.SIGUSR1)
    same(status_of(pid), 0)


def worker():
    """A forked worker answers signals, shares a file offset with its parent, and never loses its locks."""
    def work():
        os.close(replies[0])
        os.close(requests[1])
        held = [os.open(name, os.O_RDWR | os.O_CREAT) for name in ('/tmp/record', '/tmp/flock')]
        fcntl.lockf(held[0], fcntl.LOCK_EX, 10, 5)
        fcntl.flock(held[1], fcntl.LOCK_EX)
        if os.getuid() == 0 and '65536' in open('/proc/self/uid_map').read():
            os.setresgid(33, 33, 33)
            os.setresuid(33, 33, 33)
        ids = os.getresuid(), os.getresgid(), os.getppid()
        os.write(replies[1], b'x')
        while os.read(requests[0], 1):
            signal.sigwait({signal.SIGUSR1})
            same((signal.sigpending(), os.getresuid(), os.getresgid(), os.getppid()), (set(), *ids))
            os.write(shared, b'w')
            os.write(replies[1], b'x')
        return 42

    def is_locked(lock, name, *arguments):
        with open(name, 'r+') as file:
            try:
                lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB, *arguments)
            except BlockingIOError:
                return True
        return False

    def rival():
        os.close(requests[1])
        while not os.path.exists('stop'):
            held = is_locked(fcntl.lockf, '/tmp/record', 1, 14), is_locked(fcntl.flock, '/tmp/flock')
            assert all(held) or os.path.exists('stop'), held
            assert not is_locked(fcntl.lockf, '/tmp/record', 1, 15)

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    shared, requests, replies = os.open('/tmp/shared', os.O_RDWR | os.O_CREAT), os.pipe(), os.pipe()
    pid = fork(work)
    os.close(replies[1])
    os.read(replies[0], 1)
    other = fork(rival)
    ready(pid)
    for number in rounds():
        os.kill(pid, signal.SIGUSR1)
        os.write(requests[1], b'x')
        same(os.read(replies[0], 1), b'x')
        os.write(shared, b'p')
        same(os.lseek(shared, 0, os.SEEK_CUR), 2 * number + 2)
    os.close(requests[1])
    same((status_of(pid), status_of(other)), (42, 0))
    assert not is_locked(fcntl.flock, '/tmp/flock')


def shout():
    ready()
    for line in sys.stdin:
        assert os.isatty(0) and os.tcgetpgrp(0) == os.getpgrp()
        print(line.upper(), end='', flush=True)


def terminal():
    """A program reads lines from its controlling terminal, and ends by Ctrl-C."""
    master, slave = pty.openpty()
    settings = termios.tcgetattr(slave)
    settings[3] &= ~termios.ECHO
    termios.tcsetattr(slave, termios.TCSANOW, settings)
    program = subprocess.Popen(['setsid', '-c', 'python3', __file__, 'shout'], stdin=slave, stdout=slave, stderr=slave)
    with open(master, 'rb', buffering=0) as screen:
        for number in rounds():
            os.write(master, b'line %d\n' % number)
            same(screen.readline(), b'LINE %d\r\n' % number)
        os.write(master, b'\x03')
        same(program.wait(), -signal.SIGINT)


globals()[sys.argv[1]]()
print('ok')
