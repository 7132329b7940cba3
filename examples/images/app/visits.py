"""Counts its visits in PostgreSQL. It speaks the wire protocol itself, so the build needs no package index."""
import socket
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

COUNT = b"create table if not exists visits (n serial); insert into visits default values returning n"


def message(kind: bytes, body: bytes) -> bytes:
    return kind + (len(body) + 5).to_bytes(4, "big") + body + b"\0"


def count_visit() -> int:
    password = Path("/run/secrets/password").read_bytes()
    with socket.create_connection(("db", 5432)) as db, db.makefile("rb") as answers:
        db.sendall(message(b"", b"\0\3\0\0user\0postgres\0") + message(b"p", password) + message(b"Q", COUNT))
        while kind := answers.read(1):
            body = answers.read(int.from_bytes(answers.read(4), "big") - 4)
            if kind == b"E":
                raise ConnectionError(body)
            if kind == b"D":
                return int(body[6:])
    raise ConnectionError("the database closed the connection")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        visit = count_visit()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"visit {visit}\n".encode())


HTTPServer(("", 8000), Handler).serve_forever()
