"""differential.py FIRST_SEED COUNT [NODE...]: prints what seeded operations on files, pipes and sockets return.

For each seed, a worker inherits some objects and opens others. Its parent uses the inherited ones too, on command.
With nodes, the test is asked to move the worker to them while it works. The output must not depend on that.
"""
import errno
import fcntl
import mmap
import os
import random
import socket
import sys
import time
import traceback
from multiprocessing import Pipe

from common import request_move

STEPS = 120
FOLDER = '/tmp/differential'
DEVICE = os.stat('/tmp').st_dev


class File:
    """An open file description. The operations depend only on `dice`, so the parent can perform them too."""

    def __init__(self, dice, name, is_inherited):
        self.path, self.is_inherited, self.views = f'{FOLDER}/{name}', is_inherited, []
        self.kind = dice.choice(['named', 'deleted', 'tmpfile', 'append'] + ['memfd'] * (not is_inherited))
        if self.kind == 'memfd':
            self.fd = os.memfd_create(name)
        elif self.kind == 'tmpfile':
            self.fd = os.open(FOLDER, os.O_TMPFILE | os.O_RDWR, 0o600)
        else:
            self.fd = os.open(self.path, os.O_CREAT | os.O_RDWR | os.O_APPEND * (self.kind == 'append'), 0o640)
        os.write(self.fd, dice.randbytes(100))
        self.first = os.fstat(self.fd)
        if self.kind == 'deleted':
            os.unlink(self.path)

    def operate(self, dice):
        fd, offset, data = self.fd, dice.randrange(100), dice.randbytes(dice.randrange(1, 30))
        common = [
            lambda: os.read(fd, len(data)), lambda: os.write(fd, data), lambda: os.pread(fd, len(data), offset),
            lambda: os.pwrite(fd, data, offset), lambda: os.lseek(fd, offset - 40, dice.randrange(3)),
            lambda: os.lseek(fd, 0, os.SEEK_CUR), lambda: os.ftruncate(fd, 100 + offset),
            lambda: os.fchmod(fd, 0o600 | offset & 0o77), self.describe,
        ]
        own = [self.duplicate, self.toggle_append, self.link, self.map, lambda: [view[:100] for view in self.views]]
        return dice.choice(common + own * (not self.is_inherited))()

    def describe(self):
        it = os.fstat(self.fd)
        flags = fcntl.fcntl(self.fd, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
        identity = it.st_dev == DEVICE, os.path.samestat(it, self.first)
        return oct(it.st_mode), it.st_nlink, it.st_size, it.st_uid, identity, flags, os.get_inheritable(self.fd)

    def duplicate(self):
        self.fd = fcntl.fcntl(self.fd, fcntl.F_DUPFD, 0)

    def toggle_append(self):
        fcntl.fcntl(self.fd, fcntl.F_SETFL, fcntl.fcntl(self.fd, fcntl.F_GETFL) ^ os.O_APPEND)

    def link(self):
        if self.kind == 'tmpfile':
            self.kind = 'linked'
            os.link(f'/proc/self/fd/{self.fd}', self.path, src_dir_fd=self.fd)
        return self.kind in ('named', 'linked') and os.path.samestat(os.stat(self.path), os.fstat(self.fd))

    def map(self):
        self.views.append(mmap.mmap(self.fd, 100))


class Channel:
    """A pipe or a connection. The worker counts its unread bytes, so that no read waits for ever."""

    def __init__(self, dice, _name, is_inherited):
        self.is_inherited, self.unread = is_inherited, 0
        kind = dice.choice(['pipe'] + ['unix', 'tcp'] * (not is_inherited))
        if kind == 'pipe':
            self.reader, self.writer = os.pipe()
        elif kind == 'unix':
            self.reader, self.writer = (it.detach() for it in socket.socketpair())
        else:
            with socket.create_server(('127.0.0.1', 0)) as listener:
                client = socket.create_connection(listener.getsockname())
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self.reader, self.writer = listener.accept()[0].detach(), client.detach()
        self.first = self.identities()

    def identities(self):
        return [(it.st_dev, it.st_ino, it.st_mode >> 12) for it in map(os.fstat, (self.reader, self.writer))]

    def operate(self, dice):
        if dice.random() < 0.1:
            return self.identities() == self.first
        if dice.random() < 0.5 or not self.unread:
            data = dice.randbytes(dice.randrange(1, 200))
            self.unread += len(data)
            return os.write(self.writer, data)
        data, length = b'', dice.randint(1, self.unread)
        while len(data) < length:
            data += os.read(self.reader, length - len(data))
        self.unread -= length
        return data


class Counter:
    def __init__(self, dice, _name, is_inherited):
        self.is_inherited, self.fd = is_inherited, os.eventfd(0, os.EFD_NONBLOCK | dice.choice([0, os.EFD_SEMAPHORE]))

    def operate(self, dice):
        return os.eventfd_read(self.fd) if dice.random() < 0.5 else os.eventfd_write(self.fd, dice.randrange(5))


def attempt(it, seed):
    try:
        return it.operate(random.Random(seed))
    except OSError as error:
        return errno.errorcode[error.errno]


def work(seed, dice, objects, parent, nodes):
    """Returns the results. The requests for moves take nothing from `dice`."""
    lines, await_move, timing = [], str, random.Random(seed)
    instants = dict(zip(sorted(timing.sample(range(10, STEPS), len(nodes))), nodes))
    for step in range(STEPS):
        if step in instants:
            await_move()
            await_move = request_move(os.getpid(), instants[step])
        # A move takes longer than all steps, so spread them over it.
        if os.path.islink('request'):
            time.sleep(timing.random() / 100)
        if dice.random() < 0.1:
            objects.append(dice.choice([File, File, Channel, Counter])(dice, f'{seed}-own{step}', False))
        index, choice = dice.randrange(len(objects)), dice.getrandbits(32)
        it = objects[index]
        if it.is_inherited and dice.random() < 0.4:
            parent.send((index, choice, getattr(it, 'unread', 0)))
            result, it.unread = parent.recv()
        else:
            result = attempt(it, choice)
        lines.append(f'{seed} {step} {type(it).__name__} {getattr(it, "kind", "")} {it.is_inherited} {result}')
    await_move()
    return lines


def run(seed, nodes):
    dice = random.Random(seed)
    objects = [dice.choice([File, File, Channel])(dice, f'{seed}-{number}', True) for number in range(3)]
    ours, theirs = Pipe()
    if os.fork() == 0:
        try:
            ours.close()
            theirs.send(work(seed, dice, objects, theirs, nodes))
        except BaseException:
            traceback.print_exc()
        os._exit(0)
    theirs.close()
    while isinstance(message := ours.recv(), tuple):
        index, choice, unread = message
        objects[index].unread = unread
        ours.send((attempt(objects[index], choice), objects[index].unread))
    os.wait()
    print(*message, sep='\n', flush=True)
    ours.close()
    os.closerange(3, 1024)


os.makedirs(FOLDER)
first, count = map(int, sys.argv[1:3])
for number in range(first, first + count):
    run(number, sys.argv[3:])
