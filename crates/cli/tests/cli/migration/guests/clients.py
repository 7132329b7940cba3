"""Workloads and clients for real programs. Each notices a lost, doubled or reordered step."""
import asyncio
import os
import random
import socket
import sqlite3
import sys
import time

from common import ready, rounds, same


def connect(port):
    connection = socket.create_connection(('127.0.0.1', int(port)), timeout=50)
    with connection:
        return connection.makefile('rwb', buffering=0)


def await_server(port):
    for _ in range(5000):
        try:
            return connect(port)
        except ConnectionRefusedError:
            time.sleep(0.01)
    raise TimeoutError(port)


def ask(connection, request):
    connection.write(request)
    return connection.readline()


def redis(port, key, pid=None):
    connection = await_server(port)
    if pid:
        ready(pid)
    for number in rounds(0.001):
        same(ask(connection, b'INCR %s\r\n' % key.encode()), b':%d\r\n' % (number + 1))
    open(key, 'w').close()
    print('ok')


def asyncio_server():
    async def serve(reader, writer):
        count = 0
        while await reader.readline():
            count += 1
            writer.write(b'%d\n' % count)
        writer.close()

    async def main():
        await (await asyncio.start_server(serve, port=8000)).serve_forever()
    asyncio.run(main())


def lines(port, pid):
    connection = await_server(port)
    ready(pid)
    for number in rounds():
        same(ask(connection, b'next\n'), b'%d\n' % (number + 1))
        with connect(port) as new:
            same(ask(new, b'next\n'), b'1\n')
    print('ok')


def http(port, pid):
    def get(connection):
        same(ask(connection, b'GET / HTTP/1.1\r\nHost: it\r\n\r\n'), b'HTTP/1.1 200 OK\r\n')
        while connection.readline() != b'\r\n':
            pass
        return connection.readline()
    connection = await_server(port)
    same(get(connection), b'1\n')
    ready(pid)
    for number in rounds():
        same(get(connection), b'%d\n' % (number + 2))
        with connect(port) as new:
            same(get(new), b'1\n')
    print('ok')


def block(number):
    return random.Random(number).randbytes(8192).hex().encode()


def produce():
    count = 0
    for count in rounds():
        sys.stdout.buffer.write(block(count))
    with open('/tmp/blocks', 'w') as file:
        print(count + 1, file=file)


def consume():
    count = 0
    while data := sys.stdin.buffer.read(16384):
        assert data == block(count), count
        count += 1
    same(count, int(open('/tmp/blocks').read()))
    print('ok')


def sqlite_import():
    """One long transaction, larger than the cache. A rival must never get the write lock."""
    database = sqlite3.connect('/tmp/rows.db', isolation_level=None)
    database.execute('create table rows (number integer primary key, text)')
    database.close()
    if pid := os.fork():
        while not os.path.exists('pid'):
            time.sleep(0.01)
        rival = sqlite3.connect('/tmp/rows.db', isolation_level=None, timeout=0)
        for _ in rounds():
            try:
                rival.execute('begin immediate')
            except sqlite3.OperationalError:
                continue
            assert os.path.exists('stop'), 'the lock was free'
            rival.execute('rollback')
        sys.exit(os.waitpid(pid, 0)[1] != 0)
    database = sqlite3.connect('/tmp/rows.db', isolation_level=None, timeout=50)
    database.executescript('pragma cache_size = 20; begin immediate')
    ready()
    count = 0
    for count in rounds():
        database.executemany('insert into rows values (?, ?)', ((count * 50 + n, 'x' * 100) for n in range(50)))
    database.execute('commit')
    rows = (count + 1) * 50
    same(database.execute('select count(*), sum(number) from rows').fetchone(), (rows, rows * (rows - 1) // 2))
    print(database.execute('pragma integrity_check').fetchone()[0])


globals()[sys.argv[1]](*sys.argv[2:])
