"""Root changes who may use a file. A user who has just looked at it, on any node, gets the new answer at once."""
import os
import struct
import subprocess
import sys
from collections.abc import Callable

USER = 1000
ACTIONS: dict[str, Callable[[str], object]] = {
    "chmod": lambda path: os.chmod(path, 0o600),
    "read": lambda path: os.close(os.open(path, os.O_RDONLY)),
}


def serve() -> None:
    os.setgid(USER)
    os.setuid(USER)
    for line in sys.stdin:
        action, path = line.split()
        try:
            os.stat(path)
            ACTIONS[action](path)
            print("allowed", flush=True)
        except PermissionError:
            print("denied", flush=True)


def set_acl(path: str, rights: int) -> None:
    """Gives the user these rights, and the others none."""
    entries = [(1, 6, -1), (2, rights, USER), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
    value = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(path, "system.posix_acl_access", value)


def check(path: str) -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, __file__, "user"], stdin=pipe, stdout=pipe, text=True) as user:

        def expect(action: str, answer: str) -> None:
            assert user.stdin and user.stdout
            print(action, path, file=user.stdin, flush=True)
            assert user.stdout.readline().strip() == answer, f"{action} was not {answer}"

        os.close(os.open(path, os.O_CREAT, 0o600))
        for _ in range(5):
            for owner, answer in (USER, "allowed"), (0, "denied"):
                os.chown(path, owner, owner)
                expect("chmod", answer)
        for mode, answer in (0o644, "allowed"), (0o600, "denied"):
            os.chmod(path, mode)
            expect("read", answer)
        for rights, answer in (4, "allowed"), (0, "denied"):
            set_acl(path, rights)
            expect("read", answer)


if sys.argv[1:]:
    serve()
else:
    # Programs take turns on the nodes.
    for number in range(2):
        check(f"/tmp/file{number}")
    print("ok")
