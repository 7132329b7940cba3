"""Processes with state that cannot move."""
import ctypes
import fcntl
import mmap
import os
import socket
import struct
import sys

from common import ready, rounds


def as_child():
    """Goes on in a child that shares everything with its waiting parent."""
    if pid := os.fork():
        sys.exit(os.waitpid(pid, 0)[1])


case = sys.argv[1]
if case == 'children':
    if os.fork() == 0:
        for _ in rounds():
            pass
        os._exit(0)
elif case == 'pidfd':
    held = os.pidfd_open(os.getppid())
elif case == 'process_file':
    held = open('/proc/self/status')
elif case == 'netlink':
    held = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)
elif case == 'shared_memory':
    held = mmap.mmap(-1, 4096)
    as_child()
elif case == 'shared_socket':
    held = socket.socket(type=socket.SOCK_DGRAM)
    as_child()
elif case == 'seccomp':
    libc, allow_all = ctypes.CDLL(None), ctypes.create_string_buffer(struct.pack('HBBI', 6, 0, 0, 0x7fff0000))
    assert libc.prctl(38, 1, 0, 0, 0) == 0 and libc.prctl(22, 2, struct.pack('HP', 1, ctypes.addressof(allow_all))) == 0
elif case == 'locked_directory':
    fcntl.flock(os.open('/tmp', os.O_RDONLY), fcntl.LOCK_EX)
elif case == 'only_bound':
    held = socket.socket()
    held.bind(('', 8000))
elif case == 'semaphores':
    ctypes.CDLL(None).semget(0, 1, 0o600)
elif case in ('numa_node', 'numa_local'):
    # MPOL_BIND to node 1, or MPOL_INTERLEAVE over node 0 as in x265. They are trapped also on a kernel without NUMA.
    mask, page = ctypes.c_ulong(2 if case == 'numa_node' else 1), mmap.mmap(-1, 4096, mmap.MAP_PRIVATE)
    policy = (2 if case == 'numa_node' else 3, ctypes.addressof(mask), 64)
    mbind = (237, ctypes.addressof(ctypes.c_char.from_buffer(page)), 4096, *policy, 0)
    for call in mbind, (238, *policy), (238, 0, 0, 0):
        ctypes.CDLL(None).syscall(*map(ctypes.c_long, call))
elif case == 'large':
    held = b'x' * (100 << 20)
ready()
for _ in rounds():
    pass
print('ok')
