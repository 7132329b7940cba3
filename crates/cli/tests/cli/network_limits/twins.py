"""One of two containers with the same ports: `flood` sends all it can until `calm` has done its work."""
from apart import *
NAME = sys.argv[1].encode()

def server():
    listener, sink = socket.create_server(('', 80)), udp()
    sink.bind(('', 80))
    yield
    while True:
        listener.accept()[0].send(NAME)
        yield sink.recv(len(NAME))

def client(step):
    def ask():
        s = socket.create_connection(('10.77.0.1', 80)); udp().sendto(NAME, ('10.77.0.1', 80))
        assert (step(), s.recv(9)) == (NAME, NAME)
    ask()
    if NAME == b'calm':
        for _ in range(100): ask()
        return open('done', 'w').close()
    s = udp(); open('flooding', 'w').close()
    while not os.path.exists('done'):
        for _ in range(500): s.sendto(NAME * 10000, ('10.77.0.1', 80))
    ask()

run(server, client)
