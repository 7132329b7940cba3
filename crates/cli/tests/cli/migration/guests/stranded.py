"""Started on a node that is then drained and killed. Every process must survive that."""
import os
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


os.waitpid(fork(lambda: fork(serve)), 0)
# An orphan that runs on a third node leaves its ghost here.
subprocess.run(['sh', '-c', '(exec sh -c ": >far; until [ -e stop ]; do sleep .02; done; : >far-done") &'], check=True)
worker = fork(await_stop)
placed = subprocess.Popen(['cat'], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
while not (os.path.exists('serving') and os.path.exists('far')):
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
while not os.path.exists('far-done'):
    time.sleep(0.02)
print('ok')
