"""What programs hold while their daemon is killed, which happens at each function's `yield`."""
import os


def folder(name, count):
    os.mkdir(name)
    for number in range(count):
        os.mknod(f'{name}/{number}')
    return os.scandir(name)


def listing_that_was_answered_whole():
    names = folder('short', 220)
    next(names)
    yield
    assert len(list(names)) == 219


def listing_beside_a_later_one():
    names = folder('long', 2000)
    for _ in range(100):
        os.unlink(next(names))
    os.listdir('long')
    yield
    assert len(list(names)) == 1900


def more_listings_than_the_journal_holds():
    os.mkdir('wide')
    for number in range(2000):
        os.mknod(f'wide/{number:250}')
    readers = [os.scandir('wide') for _ in range(280)]
    for names in readers:
        next(names)
    yield
    assert len(list(readers[-1])) == 1999


def file_that_never_had_a_name():
    fd = os.open('.', os.O_TMPFILE | os.O_RDWR)
    yield
    assert os.write(fd, b'x') == 1 and os.pread(fd, 9, 0) == b'x'


def file_opened_after_its_removal():
    os.mknod('path')
    path = os.open('path', os.O_PATH)
    os.unlink('path')
    fd = os.open(f'/proc/self/fd/{path}', os.O_RDWR)
    yield
    os.write(fd, b'x')
    os.fsync(fd)


def removed_fifo():
    os.mkfifo('fifo')
    fd = os.open('fifo', os.O_RDWR)
    os.unlink('fifo')
    yield
    assert os.fstat(fd).st_nlink == 0


os.chdir('/var/tmp')
held = [listing_that_was_answered_whole(), listing_beside_a_later_one(), file_that_never_had_a_name(),
        file_opened_after_its_removal(), removed_fifo(), more_listings_than_the_journal_holds()]
for one in held:
    next(one)
input('held\n')
for one in held:
    next(one, None)
