"""What the docker command cannot send: oversized bodies, clients that stall, and terminal sessions.

Usage: protocol.py SOCKET. The image `base` must exist.
"""

import http.client
import json
import socket
import sys
from typing import Any

PATH = sys.argv[1]


def connect() -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(PATH)
    connection.settimeout(60)
    return connection


def call(method: str, path: str, body: object = None) -> tuple[int, Any]:
    connection = http.client.HTTPConnection("docker")
    connection.sock = connect()
    connection.request(method, path, body if isinstance(body, bytes) else json.dumps(body))
    response = connection.getresponse()
    data = response.read()
    connection.close()
    return response.status, json.loads(data) if data.startswith((b"{", b"[")) else data


def read_until(connection: socket.socket, end: bytes) -> bytes:
    data = b""
    while not data.endswith(end):
        byte = connection.recv(1)
        assert byte, data
        data += byte
    return data


def upgrade(path: str, body: str = "") -> socket.socket:
    connection = connect()
    head = f"POST {path} HTTP/1.1\r\nUpgrade: tcp\r\nConnection: Upgrade\r\nContent-Length: {len(body)}\r\n\r\n"
    connection.sendall((head + body).encode())
    assert read_until(connection, b"\r\n\r\n").startswith(b"HTTP/1.1 101")
    return connection


def start(name: str, script: str, **fields: object) -> None:
    body: dict[str, object] = {"Image": "base", "Cmd": ["sh", "-c", script], **fields}
    assert call("POST", f"/containers/create?name={name}", body)[0] == 201
    assert call("POST", f"/containers/{name}/start")[0] == 204


def bad_bodies_are_refused() -> None:
    for body, status in [(b" " * (3 << 20), 413), (b"[" * 100_000, 400), (b"[]", 400), (b'{"Image": 1}', 400)]:
        assert call("POST", "/v1.24/containers/create", body)[0] == status, body[:20]
    assert call("POST", "/build", b"not a tar archive")[0] == 400
    assert call("POST", "/images/create?fromSrc=-", b"not a tar archive")[0] == 400


def stalled_clients_hold_up_nobody() -> None:
    small_log = {"LogConfig": {"Type": "json-file", "Config": {"max-size": "4m"}}}
    start("flood", "read line; head -c 30000000 /dev/zero", OpenStdin=True, HostConfig=small_log)
    head, upload = connect(), connect()
    head.sendall(b"GET /info HT")
    upload.sendall(b"POST /build HTTP/1.1\r\nContent-Length: 9999\r\n\r\npart")
    with head, upload, upgrade("/containers/flood/attach?stream=1&stdin=1&stdout=1") as reader:
        reader.sendall(b"go\n")
        assert call("POST", "/containers/flood/wait") == (200, {"StatusCode": 0})
        # This client came after the start, so the log has dropped output before it was read. It must learn that.
        assert b"rotated away before it was read" in reader.makefile("rb").read()[-200:]
    assert call("DELETE", "/containers/flood")[0] == 204


def terminals_resize_and_detach() -> None:
    script = "while read line; do stty size; done"
    start("terminal", script, OpenStdin=True, Tty=True, HostConfig={"ConsoleSize": [10, 20]})
    flags = dict.fromkeys(["Tty", "AttachStdin", "AttachStdout"], True)
    options = dict[str, object](flags, Cmd=["sh", "-c", script], ConsoleSize=[10, 20])
    session = call("POST", "/containers/terminal/exec", options)[1]["Id"]
    for path, action, body in [
        ("/containers/terminal", "attach?stream=1&stdin=1&stdout=1", ""),
        (f"/exec/{session}", "start", '{"Tty": true}'),
    ]:
        with upgrade(f"{path}/{action}", body) as terminal:
            terminal.sendall(b"\n")
            read_until(terminal, b"10 20\r\n")
            assert call("POST", f"{path}/resize?h=30&w=40")[0] == 200
            terminal.sendall(b"\n")
            read_until(terminal, b"30 40\r\n")
            terminal.sendall(b"\x10\x11")
            assert terminal.recv(1) == b""
    assert call("GET", f"/exec/{session}/json")[1]["Running"]
    assert call("DELETE", "/containers/terminal?force=1")[0] == 204


bad_bodies_are_refused()
stalled_clients_hold_up_nobody()
terminals_resize_and_detach()
