"""Workers that write long lines to their standard output under a semaphore, and a slow reader."""
import multiprocessing
import os
import time

from common import ready, rounds, same, spawn

SIZE = 80_000
lock = multiprocessing.Lock()
reader, writer = os.pipe()


def write(letter):
    os.close(reader)
    os.dup2(writer, 1)
    os.close(writer)
    for _ in rounds(0.1):
        with lock:
            for _ in range(20):
                os.write(1, letter * (SIZE // 20))
            os.write(1, b'\n')


workers = [spawn(lambda: write(letter)) for letter in (b'a', b'b')]
os.close(writer)
ready(workers[0][0])
data = b''
while chunk := os.read(reader, 16384):
    data += chunk
    time.sleep(0.02)
for _, wait in workers:
    wait()
same([line[:1] for line in data.splitlines() if line != line[:1] * SIZE], [])
print('ok')
