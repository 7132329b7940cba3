"""Worker pools that check their results: pools.py KIND [SECONDS PER TASK]."""
import concurrent.futures
import multiprocessing
import os
import sys
import time

from common import ready, rounds, same

WORKERS = 3
counter = matrix = None


def keep(value):
    global counter
    counter = value


def task(number, seconds):
    """Its result is larger than a pipe, so the workers must take turns."""
    end = time.process_time() + seconds
    while time.process_time() < end:
        assert sum(range(20_000)) if matrix is None else (matrix @ matrix == 200).all()
    if counter:
        with counter.get_lock():
            counter.value += 1
    return os.getpid(), bytes([number]) * 70_000


def check(run):
    """Runs batches until the test ends. Returns the number of tasks."""
    numbers, done = range(2 * WORKERS), 0
    for count in rounds(0):
        pids, results = zip(*run([(number, seconds) for number in numbers]))
        assert list(results) == [bytes([number]) * 70_000 for number in numbers]
        done += len(results)
        if count == 0:
            ready(pids[0])
    return done


if __name__ == '__main__':
    kind, seconds = sys.argv[1], float(sys.argv[2])
    if kind == 'numpy':
        import numpy
        kind, matrix = 'fork', numpy.ones((200, 200))
    if kind == 'walker':
        kind, walk = 'fork', os.scandir('/usr')
    if kind == 'joblib':
        import joblib
        with joblib.Parallel(WORKERS, batch_size=1) as parallel:
            check(lambda batch: parallel(joblib.delayed(task)(*it) for it in batch))
    elif kind.endswith('executor'):
        context = multiprocessing.get_context('spawn' if kind == 'spawn-executor' else 'fork')
        with concurrent.futures.ProcessPoolExecutor(WORKERS, context) as executor:
            check(lambda batch: executor.map(task, *zip(*batch)))
    else:
        context = multiprocessing.get_context(kind)
        total = context.Value('i')
        with context.Pool(WORKERS, keep, [total]) as pool:
            same(check(lambda batch: pool.starmap(task, batch, 1)), total.value)
    print('ok')
