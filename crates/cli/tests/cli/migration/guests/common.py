"""The protocol between a guest and its test."""
import os
import time


def ready(pid=None):
    """Names the process to move."""
    with open(os.environ.get('PID', 'pid'), 'w') as file:
        print(pid or os.getpid(), file=file)


def rounds(pause=0.005):
    """Counts until the test says stop, and shows progress."""
    count = 0
    while not os.path.exists('stop'):
        yield count
        count += 1
        with open('progress', 'a') as file:
            file.write('.')
        time.sleep(pause)


def same(found, wanted):
    assert found == wanted, (found, wanted)
