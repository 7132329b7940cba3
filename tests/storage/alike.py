"""Three processes take turns with random calls on a few names and descriptors, and every result is printed.

On three nodes the lines must be those of one machine."""
import ctypes
import errno
import fcntl
import mmap
import os
import random
import stat
import struct
import zlib

import nodes

libc = ctypes.CDLL(None, use_errno=True)
LOCK = struct.Struct('hhqqi4x')
# Of this process, by a number that is the same in every run.
files = {}


def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), '')


def shown(it):
    plain = not stat.S_ISDIR(it.st_mode)
    # Times that were set are small; others are the clock's.
    return oct(it.st_mode), plain and (it.st_size, it.st_nlink), it.st_mtime < 1000 and it.st_mtime


def digest(data):
    return len(data), zlib.crc32(data)


def open_as(slot, path, flags, folder=None):
    file = os.open(path, flags, 0o644, dir_fd=folder)
    if slot in files:
        os.close(files[slot])
    files[slot] = file


def begin(top):
    while files:
        os.close(files.popitem()[1])
    os.umask(0o022)
    os.chdir(top)


def mapped(file, at, data):
    with mmap.mmap(file, 0, prot=mmap.PROT_READ | (mmap.PROT_WRITE if data else 0)) as memory:
        if data:
            at %= len(memory)
            memory[at:at + len(data)] = data[:len(memory) - at]
            memory.flush()
        return digest(memory[:])


def lock(file, command, kind, start, length):
    found = LOCK.unpack(fcntl.fcntl(file, command, LOCK.pack(kind, 0, start, length, 0)))
    if kind == fcntl.F_WRLCK and stat.S_ISDIR(os.fstat(file).st_mode):
        return 'a known difference: the read locks of a folder, which hinder nobody, show within their node'
    # Which of several locks in the way is told is open.
    return found[0] == fcntl.F_UNLCK


def fresh(file):
    """A known difference: offsets after an append, and copies, go by the size that their node saw last."""
    os.fstat(file)
    return file


def listed(file):
    os.lseek(file, 0, os.SEEK_SET)
    return sorted((entry.name, entry.is_dir(follow_symlinks=False)) for entry in os.scandir(file))


def everything():
    found = []
    for folder, folders, names in os.walk('.'):
        for path in (os.path.join(folder, name) for name in folders + names):
            it = os.lstat(path)
            found.append((path, shown(it), stat.S_ISREG(it.st_mode) and whole(path)))
    return sorted(found)


def whole(path):
    with open(path, 'rb') as file:
        return digest(file.read())


# By name: how often it is drawn, the kinds of its arguments, and what it does.
CALLS = {
    'open': (12, 'slot path flags', open_as),
    'openat': (2, 'slot name flags file', open_as),
    'tmpfile': (1, 'slot', lambda slot: open_as(slot, '.', os.O_TMPFILE | os.O_RDWR)),
    'linkfile': (1, 'file path', lambda file, path: checked(libc.linkat(-100, b'/proc/self/fd/%d' % file, -100, path.encode(), 0x400))),
    'reopen': (1, 'slot file', lambda slot, file: open_as(slot, f'/proc/self/fd/{file}', os.O_RDWR)),
    'close': (2, 'slot', lambda slot: os.close(files.pop(slot))),
    'read': (3, 'file size', lambda file, size: digest(os.read(file, size))),
    'write': (6, 'file data', lambda file, data: os.write(fresh(file) if fcntl.fcntl(file, fcntl.F_GETFL) & os.O_APPEND else file, data)),
    'pread': (4, 'file size size', lambda *given: digest(os.pread(*given))),
    'pwrite': (4, 'file data size', os.pwrite),
    'seek': (2, 'file', lambda file: stat.S_ISREG(os.fstat(file).st_mode) and (os.lseek(file, 0, os.SEEK_CUR), os.lseek(file, 0, os.SEEK_END))),
    'ftruncate': (2, 'file size', os.ftruncate),
    'truncate': (1, 'path size', os.truncate),
    'allocate': (1, 'file mode size size', lambda file, mode, at, size: checked(libc.fallocate(file, mode, ctypes.c_long(at), ctypes.c_long(size)))),
    'copy': (1, 'file file size size size', lambda file, *more: os.copy_file_range(fresh(file), *more)),
    'sync': (1, 'file', os.fsync),
    'load': (1, 'file', lambda file: mapped(file, 0, b'')),
    'store': (1, 'file size data', mapped),
    'fstat': (4, 'file', lambda file: shown(os.fstat(file))),
    'lstat': (4, 'path', lambda path: shown(os.lstat(path))),
    'same': (1, 'file path', lambda file, path: os.fstat(file).st_ino == os.stat(path).st_ino),
    'whole': (3, 'path', whole),
    'chmod': (1, 'path rights', os.chmod),
    'fchmod': (1, 'file rights', os.fchmod),
    'utime': (1, 'path small', lambda path, time: os.utime(path, (time, time))),
    'futime': (1, 'file small', lambda file, time: os.utime(file, (time, time))),
    'setxattr': (1, 'path name small', lambda path, name, value: os.setxattr(path, f'user.{name}', b'%d' % value)),
    'xattrs': (1, 'path', lambda path: sorted((name, os.getxattr(path, name)) for name in os.listxattr(path))),
    'removexattr': (1, 'file name', lambda file, name: os.removexattr(file, f'user.{name}')),
    'mkdir': (3, 'path', os.mkdir),
    'rmdir': (2, 'path', os.rmdir),
    'unlink': (3, 'path', os.unlink),
    'rename': (4, 'path path', os.rename),
    'exchange': (1, 'path path', lambda old, new: checked(libc.renameat2(-100, old.encode(), -100, new.encode(), 2))),
    'link': (2, 'path path', lambda old, new: os.link(old, new, follow_symlinks=False)),
    'symlink': (1, 'name path', os.symlink),
    'listdir': (2, 'path', lambda path: sorted(os.listdir(path))),
    'listed': (1, 'file', listed),
    'everything': (1, '', everything),
    'flock': (2, 'file flock', fcntl.flock),
    'lock': (3, 'file command kind small small', lock),
}


def draw(dice, kind):
    match kind:
        case 'path':
            return os.path.join(*dice.choices('abcd', k=dice.choice(dice.depths)))
        case 'flags':
            more = dice.choice([0, 0, os.O_CREAT, os.O_CREAT, os.O_CREAT | os.O_EXCL, os.O_CREAT | os.O_TRUNC, os.O_CREAT | os.O_APPEND])
            return dice.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR]) | more
        case 'size':
            return dice.randrange(dice.choice([100, 10_000, 10_000, 300_000]))
        case 'data':
            return dice.randrange(1 << 32), 1 + draw(dice, 'size')
    return dice.choice({
        'slot': range(3), 'file': range(3), 'name': 'abcd', 'small': range(20), 'rights': [0o755, 0o750, 0o700],
        # Plain, keeping the size, a hole, zeros.
        'mode': [0, 1, 3, 16],
        'flock': [fcntl.LOCK_SH | fcntl.LOCK_NB, fcntl.LOCK_EX | fcntl.LOCK_NB, fcntl.LOCK_UN],
        'command': [fcntl.F_SETLK, fcntl.F_GETLK, fcntl.F_OFD_SETLK, fcntl.F_OFD_GETLK],
        'kind': [fcntl.F_RDLCK, fcntl.F_WRLCK],
    }[kind])


def call(name, drawn):
    _, kinds, function = CALLS[name]
    made = {'file': files.__getitem__, 'data': lambda data: random.Random(data[0]).randbytes(data[1])}
    try:
        return function(*(made.get(kind, lambda it: it)(it) for kind, it in zip(kinds.split(), drawn)))
    except OSError as error:
        return errno.errorcode[error.errno]
    except (KeyError, ValueError):
        return 'no such descriptor, or nothing to map'


def main(count, top, first, rounds):
    all = [nodes.Here(), *(nodes.workers(2) if count == '3' else [nodes.Worker(), nodes.Worker()])]
    top = os.path.abspath(top)
    for seed in range(int(first), int(first) + int(rounds)):
        dice, folder = random.Random(seed), os.path.join(top, f'alike-{seed}')
        os.makedirs(folder, exist_ok=True)
        for process in all:
            process(begin, folder)
        # Each round does without some calls, and has its own paths and length of turns: in long ones a node gets leases.
        part, dice.depths = dice.choice([0.2, 0.4, 0.8]), dice.choice([[1], [1, 1, 1, 2], [1, 1, 1, 2, 2, 3]])
        names = [name for name in CALLS if name in ('open', 'unlink', 'whole') or dice.random() < part]
        change, turn = dice.choice([1, 0.3, 0.03]), 0
        for _ in range(500):
            turn = dice.randrange(3) if dice.random() < change else turn
            name, = dice.choices(names, [CALLS[name][0] for name in names])
            drawn = [draw(dice, kind) for kind in CALLS[name][1].split()]
            print(seed, turn, name, *drawn, '=', all[turn](call, name, drawn))


nodes.run(main)
