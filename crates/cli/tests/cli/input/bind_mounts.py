"""Holds files of its working directory in many ways until `go` appears there, then prints which of them still work."""
import ctypes
import mmap
import os
import socket
import time

libc = ctypes.CDLL(None)


def main() -> None:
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
        }
    print(*(name for name, works in checks.items() if works))


main()
