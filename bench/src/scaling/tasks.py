"""CPU-bound tasks on $WORKERS workers. Usage: tasks.py calibrate|pool|executor|joblib|chatty; pytest runs it too.

A task is a fixed number of loops, which `calibrate` measures once, so a slow or moved worker cannot do less work.
"""
import os
import sys
import time

TASKS, SECONDS, WORKERS = 24, 0.4, int(os.environ.get('WORKERS', 3))
CHATTY_TASKS, CHATTY_SECONDS = 10000, 100e-6


def spin(loops):
    total = 0
    for number in range(loops):
        total += number & 3
    return loops


def loops_for(seconds):
    return int(int(os.environ['LOOPS_PER_SECOND']) * seconds)


def pytest_generate_tests(metafunc):
    metafunc.parametrize('task', range(TASKS))


def test_task(task):
    spin(loops_for(SECONDS))


def calibrate():
    began = time.process_time()
    print(int(spin(10_000_000) / (time.process_time() - began)))


def run(way):
    tasks = [loops_for(CHATTY_SECONDS)] * CHATTY_TASKS if way == 'chatty' else [loops_for(SECONDS)] * TASKS
    if way == 'executor':
        from concurrent.futures import ProcessPoolExecutor
        with ProcessPoolExecutor(WORKERS) as pool:
            done = list(pool.map(spin, tasks))
    elif way == 'joblib':
        from joblib import Parallel, delayed
        done = Parallel(n_jobs=WORKERS)(delayed(spin)(task) for task in tasks)
    else:
        from multiprocessing import Pool
        with Pool(WORKERS) as pool:
            done = pool.map(spin, tasks, chunksize=1)
    assert done == tasks


if __name__ == '__main__':
    if sys.argv[1] == 'calibrate':
        calibrate()
    else:
        run(sys.argv[1])
