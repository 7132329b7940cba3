"""Waits in each kind of call with a relative timeout, while the process is stopped more often than that.

Each call must time out, and not early. The arguments are the destinations of its moves, which are used in turn.
"""
import ctypes
import errno
import itertools
import os
import select
import signal
import socket
import struct
import sys
import threading
import time

from common import move, same, spawn

libc = ctypes.CDLL(None, use_errno=True)
SECONDS = 2
MAX_STOPS = 200
SYS_FUTEX, SYS_EPOLL_PWAIT2, FUTEX_WAIT_PRIVATE = 202, 441, 128


def wait_in_all_calls():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    interval, buffer, epoll = struct.pack('ll', SECONDS, 0), ctypes.create_string_buffer(64), select.epoll()
    signals = struct.pack('Q120x', 1 << signal.SIGUSR1 - 1)
    end, peer = socket.socketpair()
    end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, interval)
    end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, interval)

    def fill():
        # A move packs the buffered data, which makes room.
        while (result := libc.write(end.fileno(), bytes(4096), 4096)) > 0:
            pass
        return result
    # Python's own functions would repeat a call after EINTR.
    calls = {
        'poll': (lambda: libc.poll(None, 0, SECONDS * 1000), 0),
        'epoll_wait': (lambda: libc.epoll_wait(epoll.fileno(), buffer, 1, SECONDS * 1000), 0),
        'epoll_pwait2': (lambda: libc.syscall(SYS_EPOLL_PWAIT2, epoll.fileno(), buffer, 1, interval, None, 8), 0),
        'nanosleep': (lambda: libc.nanosleep(interval, None), 0),
        'futex': (lambda: libc.syscall(SYS_FUTEX, buffer, FUTEX_WAIT_PRIVATE, 0, interval), errno.ETIMEDOUT),
        'sigtimedwait': (lambda: libc.sigtimedwait(signals, None, interval), errno.EAGAIN),
        'read': (lambda: libc.read(end.fileno(), buffer, 1), errno.EAGAIN),
        'write': (fill, errno.EAGAIN),
    }
    results = {}

    def wait(name, call):
        # The second call has the same arguments, but must not inherit the time of the first.
        for _ in range(2):
            start, result = time.monotonic(), call()
            outcome = ctypes.get_errno() if result < 0 else -result
            results.setdefault(name, []).append((outcome, time.monotonic() - start >= SECONDS))
    threads = [threading.Thread(target=wait, args=[name, call]) for name, (call, _) in calls.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    same(results, {name: [(outcome, True)] * 2 for name, (_, outcome) in calls.items()})
    os.mkdir('/tmp/done')
    signal.sigwait([signal.SIGUSR1])


pid, finish = spawn(wait_in_all_calls)
for stops, destination in enumerate(itertools.cycle(sys.argv[1:])):
    if os.path.exists('/tmp/done') or os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        break
    assert stops < MAX_STOPS, 'a timeout does not expire'
    time.sleep(0.1)
    move(destination, pid)
os.kill(pid, signal.SIGUSR1)
finish()
print('ok')
