"""Seeded changes of a tree, each atomic and synced. As a program: shows the tree, then changes it for ever and says so."""
import itertools
import json
import os
import random
import sys
import zlib
from pathlib import Path


def picture(top):
    """All that is compared of a tree."""
    return {
        str(path.relative_to(top)): [path.stat().st_mode, path.is_file() and zlib.crc32(path.read_bytes())]
        for path in (top / 'tree').rglob('*')
    }


def sync(path):
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def change(top, seed, number, sync=sync):
    """The same tree, seed and number give the same change. Returns what had to be synced."""
    choose = random.Random(f'{seed} {number}')
    folders = sorted((top / 'tree').iterdir())
    folder, other = choose.choice(folders), choose.choice(folders)
    files, new = sorted(folder.iterdir()), other / f'new{number}'
    file = choose.choice(files or [None])
    kind = choose.choice(['create', 'replace', 'write', 'truncate', 'rename', 'unlink', 'move']) if file else 'create'
    changed = [folder, other]
    if kind in ('create', 'replace'):
        (top / 'part').write_bytes(choose.randbytes(choose.randrange(100_000)))
        sync(top / 'part')
        (top / 'part').rename(new if kind == 'create' else file)
    elif kind == 'write':
        with file.open('r+b') as opened:
            opened.write(choose.randbytes(1))
        changed = [file]
    elif kind == 'truncate':
        os.truncate(file, file.stat().st_size + choose.randrange(9999))
        changed = [file]
    elif kind == 'rename':
        file.rename(new)
    elif kind == 'unlink':
        file.unlink()
    else:
        folder.rename(folder.with_name(f'moved{number}'))
        changed = [folder.parent]
    for path in changed:
        sync(path)
    return changed


if __name__ == '__main__':
    print(json.dumps(picture(Path())), flush=True)
    seed, first = sys.stdin.readline().split()
    for number in itertools.count(int(first)):
        change(Path(), seed, number)
        os.write(1, b'%d\n' % number)
