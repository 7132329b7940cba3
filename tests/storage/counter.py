"""Two SQLite writers on two nodes raise one counter, a transaction for each step.

With a rollback journal that rests on locks and coherent reads; with a write-ahead log also on a mapped file."""
import sqlite3
import time

import nodes

PATIENCE = 600


def connect(journal):
    database = sqlite3.connect(f'{journal}.db', timeout=PATIENCE, isolation_level=None)
    # Locks and coherence are tested here, not the disk.
    database.execute('pragma synchronous = off')
    return database


def count(steps, journal):
    """How often the other writer came in between."""
    database, last, turns = connect(journal), 0, 0
    for step in range(steps):
        [(value,)] = database.execute('update counter set value = value + 1 returning value').fetchall()
        turns += value != last + 1
        last = value
        if step % 20 == 0:
            # SQLite polls for a lock, and would hardly ever find it free.
            time.sleep(0.005)
    return turns


def main(total, journal):
    writers, database = nodes.workers(2), connect(journal)
    assert database.execute(f'pragma journal_mode = {journal}').fetchall() == [(journal,)]
    database.executescript('create table counter(value); insert into counter values(0)')
    for writer in writers:
        writer.begin(count, int(total) // 2, journal)
    turns = sum(writer.result() for writer in writers)
    found = database.execute('select value from counter').fetchall()
    assert found == [(int(total),)], found
    assert database.execute('pragma integrity_check').fetchall() == [('ok',)]
    print(f'{total} increments, the writer changed {turns} times')


nodes.run(main)
