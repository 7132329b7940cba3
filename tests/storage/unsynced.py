"""Changes files and waits for a line, by which the disk has failed. Then prints the ways to sync that still succeed."""
import ctypes
import mmap
import os
from collections.abc import Callable


def written(name: str, flags: int = 0) -> int:
    file = os.open(name, os.O_RDWR | os.O_CREAT | flags)
    os.write(file, bytes(8192))
    return file


def succeeds(sync: Callable[[], object]) -> bool:
    try:
        return sync() != -1
    except OSError:
        return False


def main() -> None:
    new, data, cut, mapped = map(written, ('new', 'data', 'cut', 'mapped'))
    synchronous, folder = written('synchronous', os.O_SYNC), os.open('.', os.O_RDONLY)
    os.fsync(cut)
    os.fsync(mapped)
    os.ftruncate(cut, 100)
    os.write(data, b'more')
    os.write(new, b'more')
    memory = mmap.mmap(mapped, 0)
    memory[0] = 1
    os.mkdir('folder')
    input('changed\n')
    ways: dict[str, Callable[[], object]] = {
        'fsync': lambda: os.fsync(new),
        'fdatasync': lambda: os.fdatasync(data),
        'fsync after truncate': lambda: os.fsync(cut),
        'fsync of a directory': lambda: os.fsync(folder),
        'O_SYNC': lambda: os.write(synchronous, b'more'),
        'msync': memory.flush,
        'syncfs': lambda: ctypes.CDLL(None).syncfs(folder),
    }
    print([name for name, sync in ways.items() if succeeds(sync)])


main()
