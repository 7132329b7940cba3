"""Each of sixteen nodes needs more ports than its share of 882, one after the other, and none goes without."""
from apart import *
NODES, EACH = 16, 1300

def take():
    """Connections that nobody accepts keep their ports."""
    deaf, held = socket.create_server(('127.0.0.1', 0), backlog=0), []
    while len(held) < EACH:
        held.append(socket.socket()); held[-1].setblocking(False)
        assert (said := outcome(held[-1].connect, deaf.getsockname())) == 'EINPROGRESS', (said, len(held))
    return held, deaf, [s.getsockname()[1] for s in held]

node = os.readlink('/proc/self/ns/net')
if len(sys.argv) > 1:
    kept = take() if node not in sys.argv else [[]]
    print((node, kept[-1]), flush=True)
    sys.stdin.read()
else:
    kept, others = take(), []
    ports = {node: kept[-1]}
    while len(ports) < NODES:
        assert len(others) < 4 * NODES, f'only {len(ports)} nodes get programs'
        others.append(subprocess.Popen([sys.executable, *sys.argv, *ports], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        ports.setdefault(*eval(others[-1].stdout.readline()))
    assert len({port for some in ports.values() for port in some}) == NODES * EACH
    for other in others: other.stdin.close()
    assert all(other.wait() == 0 for other in others)
