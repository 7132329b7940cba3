"""The programs of slow_nodes.rs; the argument names a function."""
import ctypes, errno, os, shutil, signal, subprocess, sys, time
from socket import AF_INET, AF_UNIX, SOCK_DGRAM, SOCK_SEQPACKET, socket

CONNECTIONS, RECORDS, SIGNALS = 16, 3000, 3000


def elsewhere(function, **options):
    return subprocess.Popen([sys.executable, "-u", __file__, function.__name__], stdin=-1, stdout=-1, **options)


def await_stall():
    print("up")
    input()


def send_records():
    listener = socket(AF_UNIX, SOCK_SEQPACKET)
    listener.bind("/tmp/records")
    listener.listen()
    other = elsewhere(receive_records)
    connections = [listener.accept()[0] for _ in range(CONNECTIONS)]
    other.stdout.readline()
    await_stall()
    for number in range(RECORDS):
        for connection in connections:
            connection.send(b"%d" % number)
    assert other.wait() == 0


def receive_records():
    connections = [socket(AF_UNIX, SOCK_SEQPACKET) for _ in range(CONNECTIONS)]
    for connection in connections:
        connection.connect("/tmp/records")
        connection.settimeout(30)
    print()
    for number in range(RECORDS):
        for connection in connections:
            assert int(connection.recv(9)) == number


def send_signals():
    other = elsewhere(count_signals)
    other.stdout.readline()
    await_stall()
    for _ in range(SIGNALS):
        assert ctypes.CDLL(None).sigqueue(other.pid, signal.SIGRTMIN, None) == 0
    assert other.wait() == 0


def count_signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
    print()
    for number in range(SIGNALS):
        assert signal.sigtimedwait([signal.SIGRTMIN], 30), number


def bound(port):
    it = socket(AF_INET, SOCK_DGRAM)
    it.bind(("127.0.0.1", port))
    it.settimeout(30)
    return it


def bind_behind_datagrams():
    other, sender = elsewhere(greet), bound(7000)
    other.stdout.readline()
    await_stall()
    for _ in range(500):
        sender.sendto(bytes(60_000), ("127.0.0.1", 7001))
        time.sleep(0.001)
    late = bound(7002)
    other.communicate(b"\n")
    assert late.recv(9) == b"hello"


def greet():
    sink = bound(7001)
    print()
    input()
    sink.sendto(b"hello", ("127.0.0.1", 7002))


def kill_a_writer():
    other = elsewhere(tell_the_time)
    other.stdout.readline()
    await_stall()
    other.kill()
    other.wait()
    ended = time.time()
    assert all(float(line) < ended + 1 for line in other.stdout)


def tell_the_time():
    while True:
        os.write(1, b"%f\n" % time.time())
        time.sleep(1)


def write_to_a_binary():
    other = subprocess.Popen([shutil.copy("/bin/sh", "/tmp"), "-c", "echo; read x"], stdin=-1, stdout=-1)
    other.stdout.readline()
    await_stall()
    try:
        open("/tmp/sh", "w")
        sys.exit("it is cut")
    except OSError as error:
        assert error.errno == errno.ETXTBSY


def flood_a_group():
    other = elsewhere(tell_the_time, preexec_fn=os.setpgrp)
    other.stdout.readline()
    await_stall()
    until, sent = time.time() + 4, 0
    while time.time() < until:
        os.killpg(other.pid, signal.SIGURG)
        sent += 1
    assert sent < 2048, sent  # Twice the window of an endpoint.


globals()[sys.argv[1]]()
