"""Says what happens in its current folder, until something is removed there."""

import ctypes
import os
import signal
import struct

signal.alarm(60)
libc = ctypes.CDLL(None)
queue = libc.inotify_init()
# IN_MODIFY, IN_CLOSE_WRITE, IN_CREATE, IN_DELETE
libc.inotify_add_watch(queue, b".", 0x2 | 0x8 | 0x100 | 0x200)
print("watching", flush=True)
mask = 0
while not mask & 0x200:
    data, at = os.read(queue, 4096), 0
    while at < len(data):
        _, mask, _, length = struct.unpack_from("iIII", data, at)
        at += 16 + length
        print(hex(mask), data[at - length : at].rstrip(b"\0").decode(), flush=True)
