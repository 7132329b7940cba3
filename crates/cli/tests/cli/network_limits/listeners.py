"""A listener that a program at home and its child on another node both have."""
from apart import *
ROLE = sys.argv[1]

if ROLE == 'child':
    line, held = socket.socket(fileno=0), []
    if sys.argv[2] == 'owner-dies':
        socket.send_fds(line, [b'x'], [(own := socket.create_server(('', 80))).fileno()])
    while fds := socket.recv_fds(line, 1, 1)[1]:
        held += fds; line.send(b'.')
    sys.exit()
line, theirs = socket.socketpair()
child = subprocess.Popen([sys.executable, sys.argv[0], 'child', ROLE], stdin=theirs); theirs.close()
if ROLE == 'owner-dies':
    listener = socket.socket(fileno=socket.recv_fds(line, 1, 1)[1][0]); open('ready', 'w').close()
    print(outcome(listener.accept), outcome(socket.create_server, ('', 80)))
elif ROLE == 'receiver-dies':
    listener = socket.create_server(('', 80)); socket.send_fds(line, [b'x'], [listener.fileno()]); line.recv(1)
    clients = [socket.create_connection(('127.0.0.1', 80)) for _ in range(3)]; open('ready', 'w').close()
    child.wait()
    for _ in clients: listener.accept()[0].send(b'x')
    print([client.recv(1) for client in clients])
else:
    listener, count = socket.create_server(('', 80)), 0
    # The line is cut at the bound, which shows as its end or as a reset.
    try:
        while socket.send_fds(line, [b'x'], [listener.fileno()]) and line.recv(1): count += 1
    except ConnectionResetError: pass
    print(count)
