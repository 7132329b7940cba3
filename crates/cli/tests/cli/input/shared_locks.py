"""Usage: shared_locks.py ACTION ARGUMENT..., in the shared folder. Runs in containers and on the host."""
import fcntl
import mmap
import os
import sqlite3
import sys
import time

KINDS = ("flock", "record", "folder")
TURNS = (1, 2, 3)


def take(kind: str, mode: int) -> int:
    fd = os.open(".", os.O_RDONLY) if kind == "folder" else os.open(kind, os.O_RDWR | os.O_CREAT)
    (fcntl.lockf if kind == "record" else fcntl.flock)(fd, mode)
    return fd


def await_file(name: str) -> None:
    while not os.path.exists(name):
        time.sleep(0.02)


def hold() -> None:
    """Holds a lock of each kind until the file `release` exists."""
    for kind in KINDS:
        take(kind, fcntl.LOCK_EX)
    open("held", "w").close()
    await_file("release")


def probe() -> None:
    states = []
    for kind in KINDS:
        try:
            os.close(take(kind, fcntl.LOCK_SH | fcntl.LOCK_NB))
            states.append("free")
        except BlockingIOError:
            states.append("taken")
    print(*states)


def wait(kind: str) -> None:
    take(kind, fcntl.LOCK_EX)
    assert os.path.exists("release")


def start_together(name: str, count: str) -> None:
    open(f"ready-{name}", "w").close()
    while sum(it.startswith("ready-") for it in os.listdir()) < int(count):
        time.sleep(0.02)


def count(name: str, writers: str) -> None:
    """Increments a counter in a database, and one in a file that is replaced under a lock."""
    start_together(name, writers)
    for _ in range(40):
        database = sqlite3.connect("db", timeout=200, isolation_level=None)
        database.execute("pragma synchronous=off")
        database.execute("begin immediate")
        database.execute("insert into t select count(*), randomblob(3000) from t")
        # Others see the journal meanwhile, and must not take it for a crashed writer's later.
        time.sleep(0.005)
        database.execute("commit")
        database.close()
        fd = take("flock", fcntl.LOCK_EX)
        with open("counter") as old, open("next", "w") as new:
            new.write(str(int(old.read()) + 1))
        os.rename("next", "counter")
        os.close(fd)
        time.sleep(0.02)


def store_in_turns() -> None:
    """Counts in a mapping that stays open, whenever the reader asks."""
    with open("shared", "r+b") as file, mmap.mmap(file.fileno(), 0) as page:
        for turn in TURNS:
            await_file(f"store-{turn}")
            page[0] = turn
            open(f"stored-{turn}", "w").close()
        await_file("read")


def read_in_turns() -> None:
    """Reads after its first lock, after a lock on a new range, and after one on a range that it holds."""
    with open("shared", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as page:
        for turn in TURNS:
            open(f"store-{turn}", "w").close()
            await_file(f"stored-{turn}")
            fcntl.lockf(file, fcntl.LOCK_SH, 1, min(turn, 2))
            print(page[0], end="")
    open("read", "w").close()


def read_under_another_lock() -> None:
    """Reads through a file that stays open, and through new ones."""
    with open("shared", "r+b", buffering=0) as file, open("lock", "w") as lock:
        for turn in TURNS:
            file.read(1)
            open(f"store-{turn}", "w").close()
            await_file(f"stored-{turn}")
            fcntl.flock(lock, fcntl.LOCK_EX)
            with open("shared", "rb") as new:
                print(os.pread(file.fileno(), 1, 0)[0], new.read(1)[0], sep="", end="")
            fcntl.flock(lock, fcntl.LOCK_UN)
    open("read", "w").close()


def create(mode: str) -> None:
    sqlite3.connect("db").executescript(f"pragma journal_mode={mode}; create table t(n unique, filler)")
    with open("counter", "w") as counter:
        counter.write("0")


def total() -> None:
    database = sqlite3.connect("db")
    results = (database.execute(it).fetchone()[0] for it in ("pragma integrity_check", "select count(*) from t"))
    print(*results, open("counter").read())


def insert(then: str = "") -> None:
    database = sqlite3.connect("db", timeout=0.2, isolation_level=None)
    database.execute("insert into t select count(*), '' from t")
    if then == "stay":
        open("held", "w").close()
        await_file("release")


globals()[sys.argv[1]](*sys.argv[2:])
