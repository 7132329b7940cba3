"""Holds files of its working directory in many ways until `go` appears there, then prints which of them still work."""
import ctypes
import fcntl
import mmap
import os
import socket
import struct
import time

libc = ctypes.CDLL(None)


def record(kind: int, start: int, length: int) -> bytes:
    return struct.pack('hhqqi4x', kind, os.SEEK_SET, start, length, 0)


def lock(path: str) -> int:
    """Takes each kind of lock. A child locks a further range through the same open file; returns its pid."""
    file, (done, tell) = os.open(path, os.O_RDWR | os.O_CREAT), os.pipe()
    fcntl.flock(file, fcntl.LOCK_SH)
    os.write(file, b'text')
    fcntl.fcntl(file, fcntl.F_SETLK, record(fcntl.F_WRLCK, 0, 5))
    fcntl.fcntl(file, fcntl.F_OFD_SETLK, record(fcntl.F_RDLCK, 10, 5))
    child = os.fork()
    if child == 0:
        fcntl.fcntl(file, fcntl.F_SETLK, record(fcntl.F_WRLCK, 20, 0))
        os.write(tell, b'.')
        time.sleep(1000)
    os.read(done, 1)
    return child


def is_locked(path: str, child: int) -> bool:
    file = os.open(path, os.O_RDWR)
    answers = [fcntl.fcntl(file, fcntl.F_OFD_GETLK, record(fcntl.F_WRLCK, start, 1)) for start in (0, 10, 30)]
    found = [struct.unpack('hhqqi4x', answer) for answer in answers]
    wanted = [(fcntl.F_WRLCK, 0, 0, 5), (fcntl.F_RDLCK, 0, 10, 5), (fcntl.F_WRLCK, 0, 20, 0)]
    flocks = [libc.flock(file, mode | fcntl.LOCK_NB) for mode in (fcntl.LOCK_EX, fcntl.LOCK_SH)]
    os.kill(child, 9)
    os.waitpid(child, 0)
    is_released = libc.fcntl(file, fcntl.F_OFD_SETLK, record(fcntl.F_WRLCK, 20, 0)) == 0
    return [it[:4] for it in found] == wanted and flocks == [-1, 0] and bool(is_released)


def main() -> None:
    lockers = {path: lock(path) for path in ('locked', '/var/tmp/locked')}
    os.makedirs('watched/deep')
    log = os.open('log', os.O_RDWR | os.O_CREAT)
    os.write(log, b'before ')
    identity = os.fstat(log).st_ino
    with open('mapped', 'w+b') as file:
        file.truncate(4096)
        memory = mmap.mmap(file.fileno(), 0)
    deleted = os.open('deleted', os.O_RDWR | os.O_CREAT)
    os.write(deleted, b'gone')
    os.unlink('deleted')
    folder, buffer = os.open('.', os.O_RDONLY), ctypes.create_string_buffer(4096)
    while libc.syscall(217, folder, buffer, len(buffer)) > 0:
        pass
    watcher = libc.inotify_init1(os.O_NONBLOCK)
    assert libc.inotify_add_watch(watcher, b'watched/deep', 0x100) > 0
    listener = socket.socket(socket.AF_UNIX)
    listener.bind('socket')
    listener.listen()
    os.mkdir('ready')
    while not os.path.exists('go'):
        time.sleep(0.02)

    os.write(log, b'after')
    memory[:2] = b'hi'
    os.mkdir('watched/deep/new')
    with open('log', 'rb') as written, open('mapped', 'rb') as mapped, socket.socket(socket.AF_UNIX) as client:
        checks = {
            'offset': written.read() == b'before after',
            'inode': os.stat('log').st_ino == os.fstat(log).st_ino == identity,
            'mapping': mapped.read(2) == b'hi',
            'deleted': os.pread(deleted, 9, 0) == b'gone',
            'listing': libc.syscall(217, folder, buffer, len(buffer)) == 0,
            'watch': b'new' in os.read(watcher, 4096),
            'socket': client.connect_ex('socket') == 0,
            'locks': all(is_locked(path, child) for path, child in lockers.items()),
        }
    print(*(name for name, works in checks.items() if works))


main()
