"""Computes and reads all clocks until it is killed. Prints its kernel every second, and exits on a wrong result."""
import hashlib
import math
import os
import select
import time

CLOCKS = [time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME, time.CLOCK_PROCESS_CPUTIME_ID, time.CLOCK_THREAD_CPUTIME_ID]


def compute() -> tuple[float, bytes]:
    return sum(map(math.sin, range(2000))), hashlib.sha256(bytes(range(256)) * 200).digest()


wanted, last, printed = compute(), [0] * len(CLOCKS), 0.0
while True:
    now = [time.clock_gettime_ns(clock) for clock in CLOCKS]
    assert all(new >= old for new, old in zip(now, last)), (last, now)
    assert compute() == wanted and time.time() > 1e9 and len(os.urandom(8)) == 8
    last = now
    if time.monotonic() > printed + 1:
        printed = time.monotonic()
        print(os.uname().release, flush=True)
    # A move restarts this call with a tag in its number, which every kernel must ignore.
    select.poll().poll(200)
