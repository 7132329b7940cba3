"""A computation whose memory and files must be of one instant. Usage: compute.py FOLDER [sync | STEPS]

Each step changes an array, appends to a journal in the current folder, and replaces a file of FOLDER. It checks those
files against its memory. It ends after STEPS steps, or when the file "enough" appears, and prints its result.
"""
import hashlib
import os
import pathlib
import sys
import time

import numpy

data, mode = pathlib.Path(sys.argv[1]), "".join(sys.argv[2:])
with open(data / "starts", "a") as starts:
    print(os.urandom(4).hex(), file=starts)
matrix = numpy.random.default_rng(1).random((200, 200))
history = numpy.zeros((64, 200, 200))
step = 0
with open("journal", "w", buffering=1) as journal:
    while str(step) != mode and not os.path.exists("enough"):
        matrix = numpy.tanh(matrix @ matrix.T / 100 - 0.3 + history[step * 7 % 64] / 9)
        history[step % 64] = matrix
        assert step == 0 or (data / "step").read_text() == str(step - 1), "the volume is of another instant"
        assert os.path.getsize("journal") == 17 * step, "the layer is of another instant"
        print(hashlib.sha256(matrix.tobytes()).hexdigest()[:16], file=journal)
        (data / "new").write_text(str(step))
        (data / "new").rename(data / "step")
        if mode == "sync":
            os.fsync(journal.fileno())
        step += 1
        if not mode.isdigit():
            time.sleep(0.05)
print(step, hashlib.sha256(pathlib.Path("journal").read_bytes()).hexdigest())
