"""The programs of floods.rs; the argument names a function."""
import ctypes, signal, subprocess, sys, time
from socket import AF_INET, AF_UNIX, SOCK_DGRAM, SOCK_SEQPACKET, socket

CONNECTIONS, RECORDS, SIGNALS = 16, 3000, 3000


def elsewhere(function):
    return subprocess.Popen([sys.executable, "-u", __file__, function.__name__], stdin=-1, stdout=-1)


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


globals()[sys.argv[1]]()
