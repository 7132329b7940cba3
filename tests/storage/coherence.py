"""A rule is a change and a look. The nodes change in turns, and after each change all must see it at once, while a
thread on every node looks without a pause, so that caches are filled in the worst moments."""
import mmap
import os
import subprocess
import threading

import nodes


def put(name, data, flags=0):
    file = os.open(name, os.O_WRONLY | os.O_CREAT | flags, 0o755)
    os.write(file, data)
    os.close(file)


def get(name):
    with open(name, 'rb', buffering=0) as file:
        return file.read()


def word(turn):
    return b'%08d' % turn


def replace(name, data):
    put(name + '.new', data)
    os.rename(name + '.new', name)


def toggle(name, turn):
    put(name, b'') if turn % 2 else os.unlink(name)


def mapped(name, kept={}):
    if name not in kept:
        with open(name, 'rb') as file:
            kept[name] = mmap.mmap(file.fileno(), 8, prot=mmap.PROT_READ)
    return kept[name][:]


def listed(name):
    return name in os.listdir()


# Name: (change of the file with that name, look at it, what must be seen).
RULES = {
    'write': (lambda f, n: put(f, word(n)), get, word),
    'append': (lambda f, n: put(f, word(n), os.O_APPEND), lambda f: get(f)[-8:], word),
    'truncate': (lambda f, n: os.truncate(f, n * 37 % 9000), os.path.getsize, lambda n: n * 37 % 9000),
    'rename': (lambda f, n: replace(f, word(n)), get, word),
    'unlink and negative entry': (toggle, os.path.exists, lambda n: n % 2 == 1),
    'chmod': (lambda f, n: os.chmod(f, 0o600 | n % 64), lambda f: os.stat(f).st_mode & 63, lambda n: n % 64),
    'mmap': (lambda f, n: put(f, word(n)), mapped, word),
    'listing': (toggle, listed, lambda n: n % 2 == 1),
    'exec': (lambda f, n: replace(f, b'#!/bin/sh\nexit %d\n' % (n % 100)),
             lambda f: subprocess.call('./' + f, stdin=subprocess.DEVNULL), lambda n: n % 100),
}
hammers = []


def change(rule, turn):
    RULES[rule][0](rule, turn)


def look(rule):
    return RULES[rule][1](rule)


def hammer(rule):
    over, errors = threading.Event(), []

    def looks():
        try:
            while not over.is_set():
                get(rule) if rule == 'exec' else look(rule)
                os.sched_yield()
        except OSError as error:
            errors.append(error)

    thread = threading.Thread(target=looks, daemon=True)
    thread.start()
    hammers.append((thread, over, errors))


def rest():
    thread, over, errors = hammers.pop()
    over.set()
    thread.join()
    return errors


def main(count, turns, folder):
    sides = [nodes.Here(), *nodes.workers(int(count) - 1)]
    for side in sides:
        side(os.chdir, folder)
    wrong = {}
    for rule, (_, _, expected) in RULES.items():
        put(rule, word(0))
        for side in sides:
            side(hammer, rule)
        for turn in range(int(turns)):
            writer = turn // 3 % len(sides)
            sides[writer](change, rule, turn)
            for reader, side in enumerate(sides):
                if (seen := side(look, rule)) != expected(turn):
                    wrong.setdefault(rule, []).append(f'turn {turn} of {writer}: {reader} sees {seen}')
        for error in [error for side in sides for error in side(rest)]:
            wrong.setdefault(rule, []).append(error)
    assert not wrong, {rule: (len(all), all[:3]) for rule, all in wrong.items()}
    print(f'{len(RULES)} rules, {turns} times each on {count} nodes')


nodes.run(main)
