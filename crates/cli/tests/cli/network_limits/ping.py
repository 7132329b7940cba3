"""Prints the type and the content of what a host of IPv6 answers to an echo request."""
from apart import *
s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM, socket.IPPROTO_ICMPV6)
s.sendto(bytes([128, 0, 0, 0, 0, 0, 0, 1]) + b'hello', (sys.argv[1], 0))
answer = s.recv(99)
print(answer[0], answer[8:].decode())
