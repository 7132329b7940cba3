"""Stands in front of the registry on port 5000, and behaves as the file `mode` says.

Port 5001 is a registry with tokens or faults, and an HTTPS proxy. Port 5002 is the storage that it redirects to.
Every request is appended to the file `requests`.
"""
import base64
import select
import socket
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

LOGIN = "Basic " + base64.b64encode(b"me:s3cret:word").decode()
# In "late", /v2/ needs no token. In "alias", 127.0.0.1 redirects to localhost, whose tokens need no login.
TOKEN_MODES = ("bearer", "late", "alias", "quota")
CUT = 1 << 20
failed_once: set[str] = set()


class Handler(BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:
        with open("requests", "a") as log:
            print(self.headers["Host"], self.requestline, self.headers["Range"], self.headers["Authorization"],
                  file=log)

    def answer(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(body))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_CONNECT(self) -> None:
        with socket.create_connection(("127.0.0.1", 443)) as registry:
            self.answer(200, {})
            peer = {registry: self.connection, self.connection: registry}
            while data := (ready := select.select(list(peer), [], [])[0][0]).recv(65536):
                peer[ready].sendall(data)

    def do_GET(self) -> None:
        mode = Path("mode").read_text().strip() if self.headers["Host"].endswith(":5001") else ""
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if self.path.startswith("/token"):
            is_known = self.headers["Authorization"] == LOGIN or b"refresh_token=s3cret-refresh" in body
            is_known |= mode == "alias"
            self.answer(200 if is_known else 401, {}, b'{"token": "s3cret-token"}' * is_known)
        elif mode == "quota" and "/manifests/" in self.path:
            self.answer(403, {}, b'{"errors": [{"code": "DENIED", "message": "over quota\\u001b: %s"}]}'
                        % self.headers["Authorization"].encode())
        elif mode == "alias" and self.headers["Host"].startswith("127.0.0.1"):
            self.answer(307, {"Location": "http://localhost:5001" + self.path.replace("/v2/base", "/v2/library/base")})
        elif mode == "late" and self.path == "/v2/":
            self.answer(200, {})
        elif mode in TOKEN_MODES and self.headers["Authorization"] != "Bearer s3cret-token":
            self.answer(401, {"WWW-Authenticate": 'Bearer realm="http://localhost:5001/token",service="test"'})
        elif mode == "bearer" and self.command == "GET" and "/blobs/" in self.path:
            self.answer(307, {"Location": "http://localhost:5002" + self.path})
        elif mode == "busy" and self.path not in failed_once:
            failed_once.add(self.path)
            self.answer(503, {})
        else:
            self.forward(mode, body)

    do_HEAD = do_POST = do_PUT = do_GET

    def forward(self, mode: str, body: bytes) -> None:
        if mode == "no-ranges":
            del self.headers["Range"]
        registry = HTTPConnection("127.0.0.1", 5000)
        joined = {name: ", ".join(self.headers.get_all(name, [])) for name in self.headers}
        registry.request(self.command, self.path, body, joined)
        answer = registry.getresponse()
        headers, body = dict(answer.getheaders()), answer.read()
        is_large = len(body) > CUT
        if mode == "corrupt" and is_large:
            body = body[:CUT] + bytes([body[CUT] ^ 1]) + body[CUT + 1:]
        if mode in ("padded", "huge") and "/manifests/" in self.path:
            body += b" " * (9 << 20 if mode == "huge" else 1)
            del headers["Content-Length"]
        self.answer(answer.status, headers, body[:CUT] if mode in ("cut", "stall") else body)
        if mode == "stall" and is_large:
            self.rfile.read()


threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 5002), Handler).serve_forever).start()
ThreadingHTTPServer(("127.0.0.1", 5001), Handler).serve_forever()
