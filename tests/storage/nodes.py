"""Calls functions of the running script in processes on other nodes of a container that spreads its programs."""
import os
import pickle
import subprocess
import sys


def node():
    """Each node has a pid namespace of its own."""
    return os.readlink('/proc/self/ns/pid')


class Here:
    """This process."""

    def __call__(self, function, *arguments):
        return function(*arguments)


class Worker:
    """A copy of the script on the next node."""

    def __init__(self):
        command = [sys.executable, '-X', 'faulthandler', sys.argv[0], '--worker']
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def begin(self, function, *arguments):
        pickle.dump((function, arguments), self.process.stdin)
        self.process.stdin.flush()

    def result(self):
        assert self.process.stdout.peek(1), f'the worker exited with status {self.process.wait()}'
        return pickle.load(self.process.stdout)

    def __call__(self, function, *arguments):
        self.begin(function, *arguments)
        return self.result()


def workers(count):
    """So many workers, each seen to be on a node of its own and not on this one."""
    made = [Worker() for _ in range(count)]
    assert len({node(), *(worker(node) for worker in made)}) == count + 1, 'not on different nodes'
    return made


def run(main):
    """Runs main with the script's arguments, or serves as a worker."""
    if sys.argv[1:] != ['--worker']:
        return main(*sys.argv[1:])
    while sys.stdin.buffer.peek(1):
        function, arguments = pickle.load(sys.stdin.buffer)
        pickle.dump(function(*arguments), sys.stdout.buffer)
        sys.stdout.buffer.flush()
