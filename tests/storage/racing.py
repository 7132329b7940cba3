"""Three nodes make, move, link and remove a few names at random, all at once.

No call may fail as it cannot on one machine, or wait for a lease to run out; afterwards all see the same tree."""
import errno
import os
import random
import time

import nodes

NATIVE = {errno.ENOENT, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.ELOOP, errno.EINVAL, errno.EPERM}
# Half of a lease. A bound, not a measurement.
HUNG = 15


def use(path, flags):
    file = os.open(path, flags)
    try:
        os.write(file, b'x' * 100) if flags & os.O_WRONLY else os.read(file, 4096)
    finally:
        os.close(file)


def race(top, seed, steps):
    """How many calls were refused as stale, and the longest one's seconds."""
    dice = random.Random(seed)

    def path():
        return os.path.join(top, *dice.choices('abc', k=dice.choice([1, 1, 2, 2, 3])))

    calls = [
        *(lambda call=call: call(path()) for call in (os.mkdir, os.mkdir, os.rmdir, os.unlink, os.listdir, os.lstat)),
        lambda: os.rename(path(), path()),
        lambda: os.link(path(), path(), follow_symlinks=False),
        lambda: os.symlink(dice.choice('abc'), path()),
        lambda: os.truncate(path(), dice.randrange(3000)),
        lambda: os.chmod(path(), dice.choice([0o755, 0o750])),
        lambda: use(path(), os.O_WRONLY | os.O_CREAT | os.O_APPEND),
        lambda: use(path(), os.O_RDONLY),
    ]
    stale, longest = 0, 0
    for _ in range(steps):
        began = time.monotonic()
        try:
            dice.choice(calls)()
        except OSError as error:
            # A known difference: the kernel tries a path only twice.
            stale += error.errno == errno.ESTALE
            assert error.errno in NATIVE or error.errno == errno.ESTALE, error
        longest = max(longest, time.monotonic() - began)
    return stale, longest


def tree(top):
    paths = (os.path.join(folder, name) for folder, folders, files in os.walk(top) for name in folders + files)
    return {path: (it.st_mode, it.st_ino, it.st_nlink, it.st_size, it.st_mtime_ns) for path in paths for it in [os.lstat(path)]}


def main(rounds, seed):
    racers, results, steps = nodes.workers(2), [], 1000
    # The first moments of a folder, while kernels still keep its names, are the hardest.
    for number in range(int(rounds)):
        top = os.path.join('/tmp' if number % 2 else '.', f'race-{number}')
        os.mkdir(top)
        for index, racer in enumerate(racers):
            racer.begin(race, top, f'{seed} {number} {index}', steps)
        results += [race(top, f'{seed} {number}', steps), *(racer.result() for racer in racers)]
        assert all(racer(tree, top) == tree(top) for racer in racers), f'seed {seed}: {top} differs between nodes'
    longest = max(longest for _, longest in results)
    assert longest < HUNG, f'seed {seed}: a call took {longest:.0f} s'
    print(f'{len(results) * steps} calls, {sum(stale for stale, _ in results)} with ESTALE, the longest {longest * 1000:.0f} ms')


nodes.run(main)
