"""The guest's side of passthrough.rs: `passthrough.py CHECK`, in a shared folder."""
import concurrent.futures, ctypes, errno, fcntl, mmap, os, subprocess, sys, time

IN_CLOSE_WRITE = 8
MAP_LOCKED = 0x2000
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t] + [ctypes.c_int] * 3 + [ctypes.c_long]


def mapped(name, flags=os.O_RDWR, sharing=mmap.MAP_SHARED):
    """A mapping whose file is closed; that of the module `mmap` would keep a descriptor."""
    fd = os.open(name, flags)
    protection = mmap.PROT_READ | (mmap.PROT_WRITE if flags == os.O_RDWR else 0)
    address = libc.mmap(None, 4096, protection, sharing, fd, 0)
    os.close(fd)
    return (ctypes.c_char * 4096).from_address(address)


def step(name):
    """Says how far it is, and waits for the host's word."""
    print(name, flush=True)
    while name not in os.listdir("words"):
        time.sleep(0.01)


def shares_pages():
    """Counts in turns with the host, with no system call on the file."""
    page = mapped("large")
    print("mapped", flush=True)
    for turn in range(1, 200, 2):
        while page[0][0] != turn:
            time.sleep(0.0001)
        page[0] = turn + 1


def outlives_its_file():
    with open("small", "wb") as file:
        file.write(bytes(4096))
    page = mapped("small")
    for turn in range(1, 50):
        time.sleep(0.002)
        with open("small", "rb", buffering=0) as file:
            file.read(1)
            page[0] = turn
            assert os.pread(file.fileno(), 1, 0)[0] == turn
        with open("small", "r+b") as file:
            file.write(b"." + bytes([turn]))
        assert page[1][0] == turn


def sizes():
    fd = os.open("grows", os.O_CREAT | os.O_RDWR)
    os.link("grows", "other")
    for size in range(1, 200):
        os.write(fd, b"x")
        # Older kernels read a page of their own for this, which is short.
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_WILLNEED)
        listed = [entry.stat().st_size for entry in os.scandir() if entry.name == "grows"]
        assert {os.fstat(fd).st_size, os.stat("other").st_size, *listed} == {size}
    os.write(fd, b"x")
    os.close(fd)
    assert os.stat("grows").st_size == 200 and open("grows").read() == "x" * 200


def both_ways():
    """Openers that would each choose another way never meet a refusal, or old content."""
    def rewrite(place):
        fd = os.open(name, os.O_WRONLY)
        os.pwrite(fd, b"x", place)
        os.close(fd)
        with open(name, "rb") as file:
            return file.read()[place]

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        # New ones, since a file that was once read while passed through stays so.
        for name in map(str, range(500)):
            with open(name, "wb") as file:
                file.write(bytes(8))
            assert list(pool.map(rewrite, range(8))) == list(b"xxxxxxxx")


def flags():
    """Flags that are cleared, of a file that is passed through and of one that is not."""
    for name, first in (("passed", os.O_RDWR), ("unpassed", os.O_RDWR | os.O_APPEND)):
        other = os.open(name, os.O_CREAT | first)
        os.write(other, b"abc")
        for place, flag in enumerate((os.O_APPEND, os.O_DIRECT)):
            fd = os.open(name, os.O_RDWR | flag)
            fcntl.fcntl(fd, fcntl.F_SETFL, 0)
            os.pwrite(fd, b"X", place)
            assert os.pread(fd, 9, 0) == os.pread(other, 9, 0) == (b"Xbc", b"XXc")[place]
        os.write(os.open(name, os.O_WRONLY | os.O_APPEND), b"d")
        assert os.pread(other, 9, 0) == b"XXcd" and os.fstat(other).st_size == 4


def buffers():
    """Memory that is a page of the tree which nobody has read yet."""
    fd = os.open("passed", os.O_CREAT | os.O_RDWR)
    for call, name in ((os.pwritev, "/tmp/source"), (os.preadv, "/tmp/target")):
        with open(name, "wb") as file:
            file.write(name.encode())
        with open(name, "rb") as file:
            memory = mmap.mmap(file.fileno(), 0, flags=mmap.MAP_PRIVATE)
        assert call(fd, [memory], 0) == len(name) and memory[:] == os.pread(fd, 99, 0) == b"/tmp/source"


def truncations():
    """More openers than the mount has threads, while a writer waits for the pages of its buffer."""
    with open("/tmp/source", "wb") as file:
        file.write(bytes(16 << 20))
    fd, is_done = os.open("passed", os.O_CREAT | os.O_WRONLY), False

    def truncate():
        while not is_done:
            os.close(os.open("passed", os.O_WRONLY | os.O_TRUNC))

    with concurrent.futures.ThreadPoolExecutor(100) as pool, open("/tmp/source") as file:
        others = [pool.submit(truncate) for _ in range(100)]
        for _ in range(10):
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            os.pwrite(fd, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ), 0)
        is_done = True
    [other.result() for other in others]


def set_id():
    """Another user writes to a program of root's, which then must not run as root."""
    os.chmod(".", 0o755)
    for is_set_before in (True, False):
        subprocess.run(["cp", "/usr/bin/id", "program"], check=True)
        os.chmod("program", 0o4777 if is_set_before else 0o777)
        as_other = lambda: subprocess.check_output(["./program", "-u"], user=1000)
        assert as_other() == (b"0\n" if is_set_before else b"1000\n")
        time.sleep(0.05)
        fd = os.open("program", os.O_WRONLY)
        os.lseek(fd, 0, os.SEEK_END)
        os.chmod("program", 0o4777) if not is_set_before else os.stat("program")
        subprocess.run(["/bin/echo"], stdout=fd, user=1000, check=True)
        os.close(fd)
        assert as_other() == b"1000\n" and os.stat("program").st_mode & 0o7777 == 0o777
        os.unlink("program")


def keeps_reading():
    """Has a program open for reading that it has just written."""
    with open("program", "wb") as writer, open("/bin/true", "rb") as source:
        writer.write(source.read())
        reader = open("program", "rb")
    os.chmod("program", 0o755)
    step("written")
    reader.close()


def reads_only():
    page = mapped("/data/large", os.O_RDONLY)
    assert page[:3] == bytes(3)
    step("mapped")
    assert page[:3] == b"new"
    # The child is placed, and shares the offset.
    with open("/data/large", "rb", buffering=0) as file:
        assert subprocess.check_output(["head", "-c", "2"], stdin=file) == b"ne"
        assert file.read(1) == b"w"


def watches():
    with open("large"):
        watcher = libc.inotify_init()
        libc.inotify_add_watch(watcher, b"large", IN_CLOSE_WRITE)
        libc.inotify_add_watch(watcher, b".", IN_CLOSE_WRITE)
        print("watching", flush=True)
        while b"large" not in os.read(watcher, 4096):
            pass


def restarts():
    """By the size that they have after the first step, both would be passed through."""
    unpassed, passed, page = open("/data/small"), open("/data/large"), mapped("/data/large", os.O_RDONLY)
    for word in ("open1", "open2", "open3"):
        step(word)
        for file in (unpassed, passed):
            open(file.name).close()
        assert page[:5] == word.encode()


def counts_pages():
    # Locked, because the host may reclaim idle pages at any time.
    with open("/opt/0", "rb") as file, mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE | MAP_LOCKED, mmap.PROT_READ):
        step("mapped")
        words = open("/proc/self/smaps").read().split("/opt/0")[1].split()
        print(*(f"{key} {words[words.index(key + ':') + 1]}" for key in ("Rss", "Pss")))
        step("counted")


def is_busy(name):
    errors = []
    for change in (lambda: os.truncate(name, 64 << 10), lambda: open(name, "r+b").close()):
        try:
            change()
        except OSError as error:
            errors.append(error.errno)
    assert errors in ([], [errno.ETXTBSY] * 2), errors
    return bool(errors)


def overwrite(name):
    mapped(name)[0] = b"!"
    assert open(name, "rb").read(2) in (b"!E", b"!\1")


def changes_binaries():
    names = [f"/opt/{number}" for number in range(20)]
    reader, text = open(names[0], "rb"), open("/opt/text", "rb")
    pages = [mapped(names[1], os.O_RDONLY), mapped(names[2], os.O_RDONLY, mmap.MAP_PRIVATE)]
    # The copy has the same content, so the image's file stays in use.
    os.chmod(names[0], 0o755)
    assert all(map(is_busy, names[:3]))
    step("in use")
    assert all(map(is_busy, names[:3])) and reader.read(4) == pages[0][:4] == b"\x7fELF"
    reader.close()
    for page in pages:
        libc.munmap(page, 4096)
    overwrite("/opt/text")
    assert text.read(1) == b"!"
    for name in names:
        open(name, "rb").close()
        overwrite(name)


globals()[sys.argv[1]]()
print("good")
