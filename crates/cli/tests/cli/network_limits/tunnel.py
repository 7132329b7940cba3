"""Sends bytes to another node, and says through which device they went."""
from apart import *
import threading
DATA = bytes(range(251)) * 20000

def server():
    listener = socket.create_server(('127.0.0.1', 80))
    yield
    yield listener.accept()[0].makefile('rb').read(len(DATA)) == DATA

def client(step):
    threading.Thread(target=socket.create_connection(('127.0.0.1', 80)).sendall, args=[DATA]).start()
    assert step()
    print(*[line.split()[0] for line in open('/proc/net/dev') if ':' in line and int(line.split()[9]) > len(DATA)])
    forger = udp(); forger.connect((sys.argv[1], 7118)); forger.send(bytes(64))
    assert outcome(forger.recv, 1) == 'ECONNREFUSED', 'the port of tunnels is closed to guests'

run(server, client)
