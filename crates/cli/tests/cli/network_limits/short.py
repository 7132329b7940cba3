"""The nodes have few descriptors: files are read all the same, and connections that find none fail at once."""
import collections, glob, threading, time
from apart import *

def echo(listener):
    def one(connection):
        with connection: outcome(lambda: (connection.send(connection.recv(1)), connection.recv(1)))
    while True: threading.Thread(target=one, args=listener.accept()[:1], daemon=True).start()

def read_many():
    files = [path for path in glob.glob('/usr/lib/python3*/**/*.py', recursive=True) + glob.glob('many/*')]
    for path in 3 * files:
        with open(path, 'rb') as file: file.read()
    return len(files)

def server():
    listener = socket.socket(socket.AF_UNIX)
    listener.bind('socket'); listener.listen(500)
    threading.Thread(target=echo, args=[listener], daemon=True).start()
    yield
    yield read_many()

def ask(family, address, held):
    held.append(socket.socket(family))
    held[-1].connect(address); held[-1].send(b'x')
    if held[-1].recv(1) != b'x': raise OSError(errno.EPIPE, 'it has ended')

def client(step):
    os.mkdir('many')
    for number in range(500):
        with open(f'many/{number}', 'w') as file: file.write('content')
    with open('many/0') as kept, open('many/1') as removed, open('many/3') as closed:
        os.unlink('many/1'); os.chmod('many/3', 0); os.rename('many/3', 'closed')
        assert step() >= 498 and read_many() >= 498
        assert kept.read() == removed.read() == closed.read() == 'content'
    targets = [(socket.AF_UNIX, 'socket')] + [(socket.AF_INET, (host, int(sys.argv[2]))) for host in sys.argv[1:2]]
    for target in targets:
        # With the second one the last descriptor goes at another step.
        for held in [], [open('many/2', 'a')]:
            outcomes = collections.Counter(outcome(ask, *target, held) for _ in range(200))
            assert 20 < outcomes['ok'] < 200 and 'timeout' not in outcomes, outcomes
            for one in held: one.close()
            until = time.monotonic() + 50
            while outcome(lambda: [ask(*target, some) for some in 20 * [[]]]) != 'ok':
                assert time.monotonic() < until, 'descriptors do not come back'
                time.sleep(0.05)

run(server, client)
