"""A child locks files without a name. Each time the file `ask` appears, its parent prints how many are locked."""
import fcntl
import os
import signal
import time


def is_locked(attempt, fd, *arguments):
    try:
        attempt(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, *arguments)
    except (BlockingIOError, PermissionError):
        return True
    attempt(fd, fcntl.LOCK_UN, *arguments)
    return False


def open_twice(path):
    return [os.open(path, os.O_RDWR | os.O_CREAT) for _ in range(2)]


files = [open_twice(f'/proc/self/fd/{os.memfd_create("locked")}')]
for path in '/tmp/locked', '/dev/shm/locked':
    files.append(open_twice(path))
    os.unlink(path)
reader, writer = os.pipe()
if os.fork() == 0:
    for held, _ in files:
        fcntl.lockf(held, fcntl.LOCK_SH, 2, 5)
        fcntl.flock(held, fcntl.LOCK_EX)
    os.write(writer, b'.')
    signal.pause()
os.read(reader, 1)
while True:
    while not os.path.exists('ask'):
        time.sleep(.02)
    print([(is_locked(fcntl.lockf, fd, 1, 6), is_locked(fcntl.lockf, fd, 1, 7), is_locked(fcntl.flock, fd))
           for _, fd in files].count((True, False, True)), flush=True)
    os.unlink('ask')
