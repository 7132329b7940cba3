"""The guest of the retry tests. It starts jobs, and prints "lose NODE" when the test is to kill a node.

Each attempt of a job appends a line to a file of the job's name, and then waits for the file "go".
"""
import fcntl
import os
import pty
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from subprocess import PIPE


def wait_until(condition):
    while not condition():
        time.sleep(0.01)


def attempts(name):
    return Path(name).read_text().splitlines() if Path(name).exists() else []


def start(name, *arguments, **options):
    options.setdefault("stdin", subprocess.DEVNULL)
    options.setdefault("stdout", subprocess.DEVNULL)
    job = subprocess.Popen([sys.executable, __file__, "job", name, *arguments], **options)
    wait_until(lambda: attempts(name))
    return job


def node_of(pid):
    """Asks the test."""
    print("where", pid, flush=True)
    return input()


def lose(node):
    print("lose", node, flush=True)
    input()


def job(name, *arguments):
    signal.signal(signal.SIGUSR1, lambda *_: Path("signalled").touch())
    if name == "writes":
        os.write(1, b"early")
    elif name in ("reads", "reads-file"):
        os.read(int(arguments[0]), 1)
    elif name == "sends":
        os.write(int(arguments[0]), b"x")
    elif name == "closes":
        os.close(1)
    elif name == "leads":
        os.setsid()
    elif name == "overflows":
        os.write(1, b"y" * 3000)
    descriptors = [it for it in range(64) if os.path.exists(f"/proc/self/fd/{it}")]
    state = [os.getpid(), os.getppid(), os.getpgrp(), os.getcwd(), os.umask(0o027), os.environ.get("MARK"), descriptors,
             signal.pthread_sigmask(signal.SIG_BLOCK, []), signal.getsignal(signal.SIGHUP), sum(map(len, sys.argv))]
    with open(name, "a") as log:
        print(*state, file=log)
    if name == "nests":
        start("child")
        wait_until(Path("write").exists)
        os.write(1, b"x")
        wait_until(Path("written").exists)
        start("later-child")
    if name != "overflows":
        wait_until(Path("go").exists)
    if name == "quiet":
        connection, file, terminal, pipe = map(int, arguments[:4])
        os.write(1, open(pipe, "rb").read().upper())
        os.write(connection, os.read(connection, 99).upper())
        os.write(file, b"file")
        os.write(terminal, b"terminal")
    sys.exit(7)


def unchanged():
    def prepare():
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    (ours, theirs), (master, terminal) = socket.socketpair(), pty.openpty()
    file = os.open("output", os.O_WRONLY | os.O_CREAT)
    reader, writer = os.pipe()
    passed = [theirs.fileno(), file, terminal, reader]
    quiet = start("quiet", *map(str, passed), "", *["x" * 100_000] * 5, stdout=PIPE, pass_fds=passed,
                  env={**os.environ, "MARK": "a b"}, umask=0o002, preexec_fn=prepare)
    theirs.close()
    os.write(writer, b"pipe")
    os.close(writer)
    ours.send(b"socket")
    for count in 2, 3:
        lose(node_of(quiet.pid))
        wait_until(lambda: len(attempts("quiet")) == count)
    assert len(set(attempts("quiet"))) == 1, attempts("quiet")
    Path("go").touch()
    assert quiet.stdout.read() == b"PIPE"
    assert ours.makefile("rb").read() == b"SOCKET"
    assert (quiet.wait(), Path("output").read_bytes(), os.read(master, 99)) == (7, b"file", b"terminal")


def limited():
    idle = start("idle", stdout=PIPE)
    lose(node_of(idle.pid))
    wait_until(lambda: len(attempts("idle")) == 2)
    lose(node_of(idle.pid))
    assert (idle.stdout.read(), idle.wait(), len(attempts("idle"))) == (b"", -signal.SIGKILL, 2)


def used():
    Path("input").write_text("ab")
    (reader, writer), (ours, theirs) = os.pipe(), socket.socketpair()
    os.write(writer, b"a")
    with open("input") as file:
        jobs = {
            "writes": start("writes", stdout=PIPE),
            "reads": start("reads", str(reader), pass_fds=[reader]),
            "reads-file": start("reads-file", str(file.fileno()), pass_fds=[file.fileno()]),
            "sends": start("sends", str(theirs.fileno()), pass_fds=[theirs.fileno()]),
            "closes": start("closes", stdout=PIPE),
            "leads": start("leads"),
            "is-signalled": start("is-signalled"),
        }
    idle = start("idle")
    jobs["is-signalled"].send_signal(signal.SIGUSR1)
    wait_until(Path("signalled").exists)
    wait_until(lambda: fcntl.ioctl(reader, 0x541B, bytes(4)) == bytes(4))  # FIONREAD
    assert (jobs["writes"].stdout.read(5), ours.recv(1), jobs["closes"].stdout.read()) == (b"early", b"x", b"")
    lose("n2")
    wait_until(lambda: len(attempts("idle")) == 2)
    Path("go").touch()
    results = {name: (job.wait(), len(attempts(name))) for name, job in jobs.items()}
    assert results == dict.fromkeys(jobs, (-signal.SIGKILL, 1)), results
    assert idle.wait() == 7


def nested():
    """The children of a job stay with it until it has written output, and a program that is given input stays too."""
    reader = start("has-input", stdin=PIPE)
    parent = start("nests", stdout=PIPE)
    node = node_of(parent.pid)
    wait_until(lambda: attempts("child"))
    assert (node_of(reader.pid), node_of(attempts("child")[0].split()[0])) == ("n1", node)
    Path("write").touch()
    assert parent.stdout.read(1) == b"x"
    Path("written").touch()
    wait_until(lambda: attempts("later-child"))
    assert node_of(attempts("later-child")[0].split()[0]) != node
    Path("go").touch()
    assert (reader.wait(), parent.wait()) == (7, 7)


def truncated():
    reader, writer = os.pipe()
    filling = b"x" * fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)
    os.write(writer, filling)
    overflows = start("overflows", stdout=writer)
    os.close(writer)
    wait_until(lambda: node_of(overflows.pid) != "n2")
    lose("n2")
    with open(reader, "rb") as pipe:
        result = (len(pipe.read()) - len(filling), overflows.wait())
    assert result == (0, -signal.SIGKILL), result


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
    print("passed")
