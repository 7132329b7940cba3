"""Random writes, truncations and reads of one file by two nodes under a lock, in the manner of fsx.

fsx keeps what the file should be in its own memory, so two of it cannot share one. Here the operations follow from a
seed, and the lock file says how many are done: each process replays the other's in its model."""
import fcntl
import mmap
import os
import random

import nodes

LONGEST, PIECE = 256 << 10, 32 << 10


def operate(chance, model, files):
    """The next operation, on the model and, unless the other process has done it, on the file."""
    kind = chance.choice(['write', 'write', 'truncate', 'read', 'cached read', 'mapped read', 'mapped write'])
    start, data = chance.randrange(LONGEST), chance.randbytes(chance.randrange(1, PIECE))
    if kind == 'mapped write':
        data = data[:max(0, len(model) - start)]
    end = start + len(data)
    if kind in ('write', 'truncate'):
        model.extend(bytes(max(0, start - len(model))))
    if kind == 'truncate':
        del model[start:]
    elif kind.endswith('write'):
        model[start:end] = data
    if not files:
        return
    file, reading = files
    if kind == 'write':
        os.pwrite(file, data, start)
    elif kind == 'truncate':
        os.ftruncate(file, start)
    elif kind in ('read', 'cached read'):
        assert os.pread(file if kind == 'read' else reading, len(data), start) == model[start:end], kind
    elif model:
        with mmap.mmap(file, len(model)) as memory:
            if kind == 'mapped write':
                memory[start:end] = data
                memory.flush()
            assert memory[start:end] == model[start:end], kind
    assert os.fstat(file).st_size == len(model), f'size after {kind}'


def work(total, seed):
    """How often the other process came in between."""
    lock, file = (os.open(name, os.O_RDWR | os.O_CREAT) for name in ('locked.count', 'locked.data'))
    files = file, os.open('locked.data', os.O_RDONLY)
    chance, model, known, turns = random.Random(seed), bytearray(), 0, 0
    while known < total:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        done = int(os.pread(lock, 12, 0) or 0)
        assert done >= known, 'the count went back'
        turns += done > known
        for _ in range(known, done):
            operate(chance, model, None)
        operate(chance, model, files)
        known = done + 1
        os.pwrite(lock, b'%12d' % known, 0)
        fcntl.lockf(lock, fcntl.LOCK_UN)
    return turns


def main(total, seed):
    print(f'DVS_SEED={seed}', flush=True)
    both = nodes.workers(2)
    for worker in both:
        worker.begin(work, int(total), seed)
    print(f'{total} operations, the node changed {sum(worker.result() for worker in both)} times')


nodes.run(main)
