"""The protocol between a guest and its test."""
import os
import time
import traceback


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


def request_move(pid, to):
    """Asks the test to move a process. Returns a function that waits for the result: an empty text, or the refusal."""
    os.symlink(f'{pid} {to}', 'request')

    def result():
        while os.path.islink('request'):
            time.sleep(0.01)
        with open('answer') as file:
            return file.read()
    return result


def move(to='n2', pid=None):
    """Has the test move a process, which must succeed."""
    same(request_move(pid or os.getpid(), to)(), '')


def spawn(work):
    """Runs `work` in a child. Returns its pid, and a function that waits for its success."""
    pid = os.fork()
    if pid == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return pid, lambda: same(os.waitpid(pid, 0)[1], 0)
