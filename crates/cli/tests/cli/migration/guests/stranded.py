"""Started on a node that is then drained and killed. Every process must survive that."""
import os
import signal
import socket
import subprocess
import sys
import time

from common import ready, rounds, same


def await_stop():
    while not os.path.exists('stop'):
        time.sleep(0.02)


def fork(work):
    if pid := os.fork():
        return pid
    work()
    sys.stdout.flush()
    os._exit(0)


def serve():
    """An orphan with a listener, and with the output of a program that runs on."""
    os.setsid()
    with socket.create_server(('', 8000)) as listener:
        open('serving', 'w').close()
        listener.accept()[0].sendall(f'{os.getpid()} {os.getppid()} {os.getsid(0)}'.encode())
    print('orphan')


def await_group_signal():
    """An orphan in a group whose leader has ended."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    before = os.getpgrp(), os.getsid(0)
    open('grouped', 'w').close()
    signal.sigwait([signal.SIGUSR1])
    same((os.getpgrp(), os.getsid(0), os.setsid(), os.getpgrp()), (*before, None, os.getpid()))
    open('signalled', 'w').close()


os.waitpid(fork(lambda: fork(serve)), 0)
group = os.waitpid(fork(lambda: (os.setsid(), fork(await_group_signal))), 0)[0]
# An orphan that runs on a third node leaves its ghost here.
subprocess.run(['sh', '-c', '(exec sh -c ": >far; until [ -e stop ]; do sleep .02; done; : >far-done") &'], check=True)
worker = fork(await_stop)
placed = subprocess.Popen(['cat'], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
while not all(map(os.path.exists, ['serving', 'far', 'grouped'])):
    time.sleep(0.02)
ready()
for count in rounds():
    placed.stdin.write(b'%d\n' % count)
    placed.stdin.flush()
    same(placed.stdout.readline(), b'%d\n' % count)
placed.communicate()
same((placed.returncode, os.waitpid(worker, 0)[1]), (0, 0))
with socket.create_connection(('127.0.0.1', 8000)) as connection:
    pid, parent, session = connection.makefile().read().split()
same((parent, session), ('1', pid))
os.killpg(group, signal.SIGUSR1)
while not (os.path.exists('far-done') and os.path.exists('signalled')):
    time.sleep(0.02)
print('ok')
