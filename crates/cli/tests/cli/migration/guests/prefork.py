"""A CPU-bound application for gunicorn, and its clients: prefork.py PORT MASTER."""
import concurrent.futures
import os
import signal
import sys
import time
import urllib.error
import urllib.request

from common import ready, rounds, same


def application(environment, start_response):
    end = time.process_time() + 0.05
    while time.process_time() < end:
        sum(range(20_000))
    start_response('200 OK', [])
    return [f"{os.getpid()} {environment['PATH_INFO']}".encode()]


def ask(number):
    with urllib.request.urlopen(f'http://127.0.0.1:{sys.argv[1]}/{number}') as response:
        pid, path = response.read().decode().split()
    same(path, f'/{number}')
    return pid


if __name__ == '__main__':
    while True:
        try:
            ready(ask(0))
            break
        except urllib.error.URLError:
            time.sleep(0.05)
    with concurrent.futures.ThreadPoolExecutor(6) as clients:
        for _ in rounds(0):
            list(clients.map(ask, range(12)))
    os.kill(int(sys.argv[2]), signal.SIGTERM)
    print('ok')
