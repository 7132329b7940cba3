"""Tells every client its name and the client's address, over TCP and UDP, and keeps connections open."""
from apart import *
import select
family = socket.AF_INET6 if sys.argv[1] == 'six' else socket.AF_INET
listener, datagrams, held = socket.create_server(('', 80), family=family), udp(family), []
datagrams.bind(('', 80))
print('ready', flush=True)
while True:
    if listener in select.select([listener, datagrams], [], [])[0]:
        connection, peer = listener.accept(); held.append(connection)
        connection.send(f'{sys.argv[1]} {peer[0]}'.encode())
    else:
        data, peer = datagrams.recvfrom(70000)
        datagrams.sendto(data or f'{sys.argv[1]} {peer[0]}'.encode(), peer)
