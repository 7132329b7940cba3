"""Sends numbered writes to writer.c, records which were acknowledged, and audits the writer's files against them.

Usage: ledger.py ADDRESS PORT FOLDER...     each FOLDER of the writer starts with the empty files log and slots

Every connection starts with an audit, before a new write can hide a lost one. A write without an acknowledgement may
or may not have happened. Two files in the working directory connect this program to mixed.sh:

    audit   requests an audit. It is deleted once the audit has passed and every kind of write has succeeded after it.
    lost    says what an audit missed.
"""

import asyncio
import errno
import itertools
import os
import re
import sys
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from pathlib import Path

PAUSE_SECONDS = 0.05
# A connection survives moves, and `dvs node drain --wait` waits for its end.
CONNECTION_SECONDS = 5
KEPT_FILES = 16
# The slots spread over several of replication's 64 KiB chunks.
SLOT_OFFSETS = range(0, 140_000, 20_000)
AUDIT_REQUEST, LOST = Path("audit"), Path("lost")
numbers = itertools.count(1)


def record(number: int) -> str:
    return f"<{number:08}>"


class Connection:
    """A part of one run of the writer."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.host: str = writer.get_extra_info("peername")[0]
        self.is_superseded = False
        self.deadline = time.monotonic() + CONNECTION_SECONDS

    def log(self, message: str) -> None:
        print(time.strftime("%T", time.gmtime()), self.host, message, flush=True)

    async def request(self, verb: str, folder: str, name: str, offset: int = 0, text: str = "-") -> str:
        """Returns what was read, or raises the writer's error. Raises EOFError when the connection has ended."""
        if verb != "read":
            await asyncio.sleep(PAUSE_SECONDS)
        # A former home gets no new requests, but its late acknowledgement counts like any other.
        if self.is_superseded:
            raise EOFError
        try:
            self.writer.write(f"{verb} {folder} {name} {offset} {text}\n".encode())
            error, length = map(int, (await self.reader.readuntil()).split())
            content = await self.reader.readexactly(length)
        except OSError as cause:
            raise EOFError from cause
        if error:
            raise OSError(error, os.strerror(error), f"{verb} {folder}/{name}")
        return content.decode("latin-1")


class Folder:
    """What one folder of the writer must contain."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.appended: list[str] = []
        # By name and offset: the newest acknowledged record, and all records that were sent.
        self.acknowledged: dict[tuple[str, int], str] = {}
        self.sent: dict[tuple[str, int], set[str]] = defaultdict(set)
        self.created: deque[int] = deque()
        self.deleted: deque[int] = deque(maxlen=KEPT_FILES)
        self.slots = itertools.cycle(SLOT_OFFSETS)

    def writes(self) -> list[Callable[[Connection], Awaitable[None]]]:
        return [self.append, self.overwrite, self.create, self.replace, self.delete]

    async def append(self, connection: Connection) -> None:
        text = record(next(numbers))
        await connection.request("append", self.path, "log", 0, text)
        self.appended.append(text)

    async def overwrite(self, connection: Connection) -> None:
        await self.update(connection, "overwrite", "slots", next(self.slots))

    async def replace(self, connection: Connection) -> None:
        await self.update(connection, "replace", "current", 0)

    async def update(self, connection: Connection, verb: str, name: str, offset: int) -> None:
        text, place = record(next(numbers)), (name, offset)
        self.sent[place].add(text)
        await connection.request(verb, self.path, name, offset, text)
        self.acknowledged[place] = max(text, self.acknowledged.get(place, text))

    async def create(self, connection: Connection) -> None:
        number = next(numbers)
        await connection.request("create", self.path, f"file{number}", 0, record(number))
        self.created.append(number)

    async def delete(self, connection: Connection) -> None:
        if len(self.created) > KEPT_FILES:
            number = self.created.popleft()
            await connection.request("delete", self.path, f"file{number}")
            self.deleted.append(number)

    async def read(self, connection: Connection, name: str) -> str | None:
        try:
            return await connection.request("read", self.path, name)
        except OSError as error:
            if error.errno == errno.ENOENT:
                return None
            raise

    async def audit(self, connection: Connection) -> list[str]:
        """Returns the differences from what was acknowledged before this call."""
        appended, acknowledged = list(self.appended), dict(self.acknowledged)
        files = [(number, record(number)) for number in self.created] + [(number, None) for number in self.deleted]
        contents = {name: await self.read(connection, name) or "" for name in ("log", "slots", "current")}
        problems = []
        if missing := sorted(set(appended) - set(re.findall(r"<\d+>", contents["log"]))):
            problems.append(f"log lacks {len(missing)} of {len(appended)} appends, {missing[0]} to {missing[-1]}")
        for (name, offset), oldest in acknowledged.items():
            found = contents[name][offset:offset + len(oldest)]
            if found < oldest or found not in self.sent[name, offset]:
                problems.append(f"{name} has {found!r} at offset {offset}, but {oldest} was acknowledged")
        for number, expected in files:
            if (content := await self.read(connection, f"file{number}")) != expected:
                problems.append(f"file{number} has {content!r} instead of {expected!r}")
        return [f"{self.path}/{problem}" for problem in problems]


class Ledger:
    def __init__(self, paths: list[str]) -> None:
        self.folders = [Folder(path) for path in paths]
        self.newest: Connection | None = None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.newest:
            self.newest.is_superseded = True
        self.newest = connection = Connection(reader, writer)
        connection.log("connected")
        try:
            while not LOST.exists():
                await self.audit_and_write(connection)
        except EOFError:
            connection.log("disconnected")
        writer.close()

    async def audit_and_write(self, connection: Connection) -> None:
        """Audits once, and then writes until the next request for an audit."""
        is_requested = AUDIT_REQUEST.exists()
        try:
            problems = [problem for folder in self.folders for problem in await folder.audit(connection)]
        except OSError as error:
            connection.log(str(error))
            await asyncio.sleep(1)
            return
        if problems:
            LOST.with_suffix(".new").write_text("".join(f"on {connection.host}, {it}\n" for it in problems))
            LOST.with_suffix(".new").rename(LOST)
            return
        connection.log(f"audit passed, with {sum(len(folder.appended) for folder in self.folders)} appends")
        while is_requested or not AUDIT_REQUEST.exists():
            if await self.write_each_kind(connection) and is_requested:
                AUDIT_REQUEST.unlink(missing_ok=True)
                is_requested = False
            if time.monotonic() > connection.deadline:
                raise EOFError

    async def write_each_kind(self, connection: Connection) -> bool:
        """Returns whether all writes succeeded."""
        errors = []
        for folder in self.folders:
            for write in folder.writes():
                try:
                    await write(connection)
                except OSError as error:
                    errors.append(error)
        if errors:
            connection.log(f"{len(errors)} writes failed, first: {errors[0]}")
        return not errors


async def main(address: str, port: str, *paths: str) -> None:
    server = await asyncio.start_server(Ledger(list(paths)).serve, address, int(port))
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
