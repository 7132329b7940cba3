"""Each check runs in a process of its own, has it moved, and finds its state unchanged or the move refused."""
import array
import ctypes
import errno
import fcntl
import mmap
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import termios
import threading
import time

from common import move, request_move, same, spawn

libc = ctypes.CDLL(None, use_errno=True)
CHECKS = []
check = CHECKS.append


def refused(reason):
    answer = request_move(os.getpid(), 'n2')()
    assert reason in answer, answer


def await_file(path):
    while not os.path.exists(path):
        time.sleep(0.01)


@check
def fifos_connect_nodes_from_the_first_move_on():
    os.mkfifo('/tmp/jobs')
    early = os.open('/tmp/jobs', os.O_RDWR)
    refused('a named FIFO open')
    os.close(early)

    def child():
        move()
        os.mkdir('/tmp/away')
        with open('/tmp/jobs', 'w') as jobs:
            jobs.write('job')
    _, wait = spawn(child)
    await_file('/tmp/away')
    same(open('/tmp/jobs').read(), 'job')
    wait()


@check
def a_refused_move_leaves_a_port_reachable_from_its_destination():
    def client():
        move()
        os.mkdir('/tmp/client-away')
        await_file('/tmp/server-stayed')
        socket.create_connection(('127.0.0.1', 4100)).send(b'hello')

    def server():
        await_file('/tmp/client-away')
        listener, only_bound = socket.create_server(('127.0.0.1', 4100)), socket.socket()
        only_bound.bind(('127.0.0.1', 4101))
        refused('only bound')
        os.mkdir('/tmp/server-stayed')
        same(listener.accept()[0].recv(5), b'hello')
    for _, wait in spawn(client), spawn(server):
        wait()


@check
def deleted_files_keep_their_identity():
    deleted = os.open('/tmp/deleted', os.O_CREAT | os.O_RDWR, 0o640)
    os.write(deleted, b'text')
    os.link('/tmp/deleted', '/tmp/other-name')
    os.unlink('/tmp/deleted')
    private = mmap.mmap(deleted, 4, mmap.MAP_PRIVATE)
    unnamed = os.open('/tmp', os.O_TMPFILE | os.O_WRONLY, 0o604)
    os.write(unnamed, b'result')

    def describe():
        return [(it.st_ino, it.st_mode, it.st_nlink, it.st_size) for it in map(os.fstat, (deleted, unnamed))]
    before = describe()
    for node in 'n2', 'n1', 'n3':
        move(node)
        same((describe(), private[:]), (before, b'text'))
    os.write(deleted, b'more')
    os.link(f'/proc/self/fd/{unnamed}', 'linked', dst_dir_fd=os.open('/tmp', os.O_RDONLY))
    same([open(f'/tmp/{name}').read() for name in ('other-name', 'linked')], ['textmore', 'result'])


@check
def directories_move_only_at_their_end():
    os.mkdir('/tmp/spool')
    for number in range(300):
        open(f'/tmp/spool/{number:0240}', 'w').close()
    folder, room = os.open('/tmp/spool', os.O_RDONLY), ctypes.create_string_buffer(4096)
    libc.getdents64(folder, room, 4096)
    refused('which it is reading')
    while libc.getdents64(folder, room, 4096) > 0:
        pass
    move()
    open('/tmp/spool/late', 'w').close()
    same(libc.getdents64(folder, room, 4096), 0)
    os.lseek(folder, 0, os.SEEK_SET)
    same(len(os.listdir(folder)), 301)


@check
def a_deleted_directory_is_refused():
    os.mkdir('/tmp/gone')
    os.open('/tmp/gone', os.O_RDONLY)
    os.rmdir('/tmp/gone')
    refused('a deleted directory')


@check
def a_memfd_keeps_its_mode_and_can_be_executed():
    tool = os.memfd_create('tool')
    os.write(tool, open('/bin/true', 'rb').read())
    os.fchmod(tool, 0o750)
    before = os.fstat(tool)
    move()
    same((os.fstat(tool).st_mode, os.fstat(tool).st_mtime_ns), (before.st_mode, before.st_mtime_ns))
    os.execve(tool, ['true'], {})


@check
def sockets_keep_their_owner_and_options():
    listener, udp = socket.socket(socket.AF_UNIX), socket.socket(type=socket.SOCK_DGRAM)
    listener.bind('/tmp/socket')
    listener.listen()
    try:
        os.chown('/tmp/socket', 33, 34)
    except OSError:
        pass  # The container has one user.
    owner, server = os.stat('/tmp/socket')[4:6], socket.create_server(('127.0.0.1', 0))
    options = [(listener, socket.SOL_SOCKET, socket.SO_PASSCRED), (udp, socket.IPPROTO_IP, socket.IP_RECVTOS),
               (server, socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT)]
    for it, level, name in options:
        it.setsockopt(level, name, 1)
    server.setsockopt(socket.IPPROTO_TCP, socket.TCP_FASTOPEN, 5)
    client = socket.create_connection(server.getsockname())
    client.send(b'ab')
    accepted = server.accept()[0]
    move()
    same((accepted.recv(2), server.getsockopt(socket.IPPROTO_TCP, socket.TCP_FASTOPEN)), (b'ab', 5))
    same((os.stat('/tmp/socket')[4:6], [it.getsockopt(level, name) for it, level, name in options]), (owner, [1] * 3))
    reject = ctypes.create_string_buffer(struct.pack('HBBI', 6, 0, 0, 0))
    udp.setsockopt(socket.SOL_SOCKET, 26, struct.pack('HP', 1, ctypes.addressof(reject)))
    answer = request_move(os.getpid(), 'n1')()
    assert 'SO_ATTACH_FILTER' in answer, answer


@check
def blocked_transfers_complete():
    data = os.urandom(900_000)
    pieces = [data[:10], data[10:500_000], data[500_000:]]
    pipes, pairs = [os.pipe() for _ in range(2)], [socket.socketpair() for _ in range(3)]
    calls = [lambda: os.write(pipes[0][1], data), lambda: os.writev(pipes[1][1], pieces),
             lambda: pairs[0][1].send(data), lambda: pairs[1][1].sendmsg(pieces),
             lambda: len(pairs[2][1].recv(len(data), socket.MSG_WAITALL))]
    readers = [pipes[0][0], pipes[1][0], pairs[0][0].fileno(), pairs[1][0].fileno()]
    pairs[2][0].send(data[:7])
    counts = []
    threads = [threading.Thread(target=lambda call=call: counts.append(call())) for call in calls]
    for thread in threads:
        thread.start()
    for reader in readers:
        select.select([reader], [], [])
    move()
    move('n1')
    pairs[2][0].sendall(data[7:])
    for reader in readers:
        assert os.fdopen(reader, 'rb', closefd=False).read(len(data)) == data
    for thread in threads:
        thread.join()
    same(counts, [len(data)] * 5)


@check
def a_fifo_without_a_writer_gets_later_data():
    os.mkfifo('/tmp/control')

    def child():
        reader = os.open('/tmp/control', os.O_RDONLY | os.O_NONBLOCK)
        move()
        os.mkdir('/tmp/listening')
        select.select([reader], [], [])
        same(os.read(reader, 9), b'reload')
    _, wait = spawn(child)
    await_file('/tmp/listening')
    os.write(os.open('/tmp/control', os.O_WRONLY | os.O_NONBLOCK), b'reload')
    wait()


@check
def shared_input_is_read_once_and_restarts_after_a_signal():
    reader, writer = os.pipe()
    os.write(writer, b'abcd')
    os.dup2(reader, 0)
    os.close(reader)

    def child():
        move()
        same(os.read(0, 1), b'a')
        os.mkdir('/tmp/first')
        await_file('/tmp/second')
        same(os.read(0, 9), b'cd')
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.set_wakeup_fd(handled[1])
        signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
        same((libc.read(0, ctypes.create_string_buffer(2), 2), ctypes.get_errno()), (-1, 4))
        signal.siginterrupt(signal.SIGALRM, False)
        os.mkdir('/tmp/restarting')
        same(libc.read(0, ctypes.create_string_buffer(2), 2), 2)
    handled = os.pipe()
    os.set_blocking(handled[1], False)
    _, wait = spawn(child)
    await_file('/tmp/first')
    same(os.read(0, 1), b'b')
    os.mkdir('/tmp/second')
    await_file('/tmp/restarting')
    os.read(handled[0], 99)
    for _ in range(3):
        os.read(handled[0], 1)
    os.write(writer, b'hi')
    wait()


@check
def cpu_clocks_never_run_backwards():
    has_ended, failures = threading.Event(), []

    def watch():
        clocks = [time.CLOCK_PROCESS_CPUTIME_ID, time.CLOCK_THREAD_CPUTIME_ID, time.CLOCK_MONOTONIC,
                  time.CLOCK_REALTIME, time.pthread_getcpuclockid(threading.main_thread().ident)]
        last = [0] * len(clocks)
        while not has_ended.is_set():
            now = list(map(time.clock_gettime_ns, clocks))
            failures.extend(it for it in zip(clocks, last, now) if it[2] < it[1])
            last = now
    thread = threading.Thread(target=watch)
    thread.start()
    for node in 'n2', 'n3', 'n1', 'n2':
        move(node)
    has_ended.set()
    thread.join()
    same(failures, [])
    assert abs(libc.time(None) - time.time()) < 60 and libc.sched_getcpu() >= 0 and time.clock_getres(1) > 0
    used = time.process_time()
    spawn(lambda: same(time.process_time() < used, True))[1]()


@check
def a_moved_process_returns_for_system_v_ipc():
    def child():
        move()
        os.mkdir('/tmp/moved')
        await_file('/tmp/made')
        same(libc.shmget(4711, 4096, 0), int(os.readlink('/tmp/id')))
    _, wait = spawn(child)
    await_file('/tmp/moved')
    segment = libc.shmget(4711, 4096, 0o1600)
    os.symlink(str(segment), '/tmp/id')
    os.mkdir('/tmp/made')
    wait()
    libc.shmctl(segment, 0, None)


@check
def the_start_time_stays_on_a_node_that_the_process_has_just_left():
    def read():
        with open('/proc/self/stat') as file:
            return file.read().split()[21]
    started = read()
    for node in 'n2', 'n1', 'n2':
        move(node)
        same(read(), started)


@check
def a_moved_process_returns_to_attach_a_segment_whose_id_it_is_told():
    def child():
        move()
        os.mkdir('/tmp/untold')
        await_file('/tmp/told')
        libc.shmat.restype = ctypes.c_ssize_t
        assert libc.shmat(int(open('/tmp/told').read()), None, 0) != -1
    _, wait = spawn(child)
    await_file('/tmp/untold')
    segment = libc.shmget(0, 4096, 0o1600)
    with open('/tmp/telling', 'w') as file:
        print(segment, file=file)
    os.rename('/tmp/telling', '/tmp/told')
    wait()
    libc.shmctl(segment, 0, None)


@check
def a_program_whose_system_calls_cannot_be_found_is_refused():
    # It maps executable memory, closes its output and pauses.
    code = """.globl _start; _start: xor %edi, %edi; mov $4096, %esi; mov $5, %edx; mov $0x22, %r10d; xor %r9d, %r9d
              mov $9, %eax; syscall; mov $1, %edi; mov $3, %eax; syscall; mov $34, %eax; syscall"""
    subprocess.run('cc -nostdlib -static -x assembler -o /tmp/packed -'.split(), input=code.encode(), check=True)
    with subprocess.Popen('/tmp/packed', stdout=subprocess.PIPE) as packed:
        packed.stdout.read()
        answer = request_move(packed.pid, 'n2')()
        packed.kill()
    assert 'st_dev would change' in answer, answer


@check
def a_library_that_makes_its_own_stat_call_sees_the_same_device():
    code = '.globl own_stat; own_stat: mov $4, %eax; syscall; ret; .section .note.GNU-stack, ""'
    subprocess.run('cc -nostdlib -shared -x assembler -o /tmp/own.so -'.split(), input=code.encode(), check=True)

    def child():
        library, found, device = ctypes.CDLL('/tmp/own.so'), (ctypes.c_ulong * 18)(), os.stat('/').st_dev
        move()
        same((library.own_stat(b'/', found), found[0]), (0, device))
    spawn(child)[1]()

    def child_that_has_moved():
        move()
        move('n1')
        child()
        move('n3')
    spawn(child_that_has_moved)[1]()


@check
def a_tree_keeps_its_device_if_only_one_process_has_moved_before():
    def keeps_device(until):
        device = os.stat('/').st_dev
        until()
        same(os.stat('/').st_dev, device)

    def parent():
        reader, writer = os.pipe()
        pid, wait = spawn(lambda: keeps_device(lambda: os.read(reader, 1)))
        for node in 'n2', 'n1':
            move(node, pid)
        keeps_device(lambda: move('n2 --tree'))
        os.write(writer, b'.')
        wait()
    spawn(parent)[1]()


@check
def a_client_that_waits_for_room_in_a_queue_follows_the_listener():
    def server():
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind('/tmp/narrow')
            listener.listen(0)
            os.mkdir('/tmp/narrow-listens')
            await_file('/tmp/narrow-moved')
            for _ in range(3):
                listener.accept()[0].sendall(b'.')

    def client():
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect('/tmp/narrow')
            same(connection.recv(1), b'.')
    pid, wait = spawn(server)
    await_file('/tmp/narrow-listens')
    clients = [spawn(client) for _ in range(3)]
    calls = []
    # connect and recvfrom
    while sorted(calls) != ['42', '42', '45']:
        calls = [open(f'/proc/{it}/syscall').read().split()[0] for it, _ in clients]
    move(pid=pid)
    os.mkdir('/tmp/narrow-moved')
    for _, wait_for_client in clients:
        wait_for_client()
    wait()


@check
def a_connection_whose_client_has_a_path_is_refused():
    def child():
        listener, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
        listener.bind('/tmp/server-end')
        listener.listen()
        client.bind('/tmp/client-end')
        client.connect('/tmp/server-end')
        with listener.accept()[0]:
            refused('whose client is bound to a name')
    spawn(child)[1]()


@check
def mapped_shared_memory_keeps_one_offset():
    file = tempfile.TemporaryFile(dir='/dev/shm', buffering=0)
    os.pwrite(file.fileno(), b'0123456789', 0)
    pages = mmap.mmap(file.fileno(), 10)

    def child():
        move()
        pages[1:2] = b'!'
        same(file.read(3), b'0!2')
        try:
            with mmap.mmap(file.fileno(), 10) as again:
                again[9:] = b'?'
                same((again[:2], pages[9:]), (b'0!', b'?'))
        except OSError as error:
            # Before Linux 6.6.
            same(error.errno, errno.ENODEV)
        move('n1')
        same(file.read(1), b'3')
    spawn(child)[1]()
    same((file.read(1), pages[:2]), (b'4', b'0!'))


@check
def flags_that_are_set_elsewhere_return_with_the_process():
    (reader, writer), ours, file = os.pipe(), socket.socketpair(), os.open('/tmp/flags', os.O_CREAT | os.O_RDWR)
    shared = [reader, writer, ours[0].fileno(), file]

    def child():
        move()
        for it in shared:
            os.set_blocking(it, False)
        await_file('/tmp/flags-seen')
        same([os.get_blocking(it) for it in shared], [False] * 4)
    _, wait = spawn(child)
    while any(map(os.get_blocking, shared)):
        time.sleep(0.01)
    os.mkdir('/tmp/flags-seen')
    wait()
    same([os.get_blocking(it) for it in shared], [False] * 4)


def shared_files():
    """One of each kind, with the other ends."""
    pipe, output, pair, terminal = os.pipe(), os.pipe(), socket.socketpair(), os.openpty()
    listener = socket.create_server(('127.0.0.1', 0))
    file = os.open('/tmp/flags', os.O_CREAT | os.O_RDWR)
    return [(pipe[0], pipe[1]), (output[1], output[0]), (pair[0].detach(), pair[1].detach()), terminal[::-1],
            (listener.detach(), None), (file, None)]


def keep_only(descriptor):
    os.closerange(3, descriptor)
    os.closerange(descriptor + 1, 99)


@check
def a_brief_change_of_a_flag_reaches_the_origin():
    for number, (shared, _) in enumerate(shared_files()):
        def child(shared=shared, number=number):
            keep_only(shared)
            move()
            if number % 2:
                fcntl.fcntl(shared, fcntl.F_SETFL, os.O_NONBLOCK)
            else:
                fcntl.ioctl(shared, termios.FIONBIO, struct.pack('i', 1))
            os.mkdir(f'/tmp/set{number}')
            await_file(f'/tmp/set{number}-seen')
            os.set_blocking(shared, True)
        _, wait = spawn(child)
        await_file(f'/tmp/set{number}')
        same((number, os.get_blocking(shared)), (number, False))
        os.mkdir(f'/tmp/set{number}-seen')
        wait()
        same((number, os.get_blocking(shared)), (number, True))


@check
def a_moved_process_reads_a_flag_whose_setter_has_closed_the_file():
    for number, (shared, _) in enumerate(shared_files()):
        def child(shared=shared, number=number):
            keep_only(shared)
            move()
            same(os.get_blocking(shared), True)
            os.mkdir(f'/tmp/moved{number}')
            await_file(f'/tmp/closed{number}')
            same((number, os.get_blocking(shared)), (number, False))
        _, wait = spawn(child)
        await_file(f'/tmp/moved{number}')
        os.set_blocking(shared, False)
        os.close(shared)
        os.mkdir(f'/tmp/closed{number}')
        wait()


@check
def flags_that_do_not_change_leave_a_moved_process_in_place():
    reader, writer = os.pipe()

    def child():
        move()
        here, private = os.readlink('/proc/self/ns/pid'), os.pipe()[0]
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
        for _ in range(300):
            os.set_blocking(private, False)
            # Python would repeat a call after EINTR.
            same(libc.fcntl(private, fcntl.F_GETFL) & os.O_NONBLOCK, os.O_NONBLOCK)
        signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
        for _ in range(20):
            same(libc.fcntl(reader, fcntl.F_SETFL, 0), 0)
            same(libc.fcntl(writer, fcntl.F_GETFL) & os.O_NONBLOCK, 0)
        same(os.readlink('/proc/self/ns/pid'), here)
    spawn(child)[1]()


@check
def a_refused_return_for_a_flag_is_reported():
    reader, writer = os.pipe()

    def child():
        move()
        os.dup2(writer, 2)
        with socket.socket() as only_bound:
            only_bound.bind(('127.0.0.1', 4102))
            os.set_blocking(writer, False)
            await_file('/tmp/refusal-seen')
    _, wait = spawn(child)
    line = os.read(reader, 4096).decode()
    assert 'O_NONBLOCK' in line and 'only bound' in line, line
    os.mkdir('/tmp/refusal-seen')
    wait()


@check
def a_flag_that_is_set_on_the_origin_ends_a_blocked_read():
    for number, (shared, _) in enumerate([os.pipe(), [it.detach() for it in socket.socketpair()], os.openpty()[::-1]]):
        def child(shared=shared, number=number):
            keep_only(shared)
            before = os.fstat(shared)
            move()
            after = os.fstat(shared)
            same((after.st_mode >> 12, os.path.samestat(before, after)), (before.st_mode >> 12, True))
            os.mkdir(f'/tmp/blocking{number}')
            same(error_of(os.read, shared, 1), errno.EAGAIN)
            os.set_blocking(shared, True)
        _, wait = spawn(child)
        await_file(f'/tmp/blocking{number}')
        os.set_blocking(shared, False)
        wait()
        same(os.get_blocking(shared), True)


@check
def shared_memory_is_passed_between_nodes():
    ours, theirs = socket.socketpair()

    def child():
        move()
        with tempfile.TemporaryFile(dir='/dev/shm', buffering=0) as file:
            file.write(b'ok')
            theirs.sendmsg([b'.'], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array('i', [file.fileno()]))])
            theirs.sendmsg([b'.'], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array('i', [file.fileno()]))])
        theirs.recv(1)
    _, wait = spawn(child)
    one, other = (mmap.mmap(socket.recv_fds(ours, 1, 1)[1][0], 2) for _ in range(2))
    same((one[:], other[:]), (b'ok', b'ok'))
    one[:] = b'OK'
    same(other[:], b'OK')
    ours.send(b'.')
    wait()


def error_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.errno


def exchange_file(path, in_child, in_parent):
    """Creates a file, and calls both functions with the ends of a connection between two nodes."""
    ours, theirs = socket.socketpair()
    with open(path, 'wb') as file:
        file.write(b'0123456789')

    def child():
        ours.close()
        move()
        theirs.send(b'.')
        in_child(theirs)
    _, wait = spawn(child)
    theirs.close()
    ours.recv(1)
    in_parent(ours)
    wait()


def shared_paths(name):
    """Before Linux 6.6 a file in /dev/shm cannot share its offset."""
    is_recent = [int(it) for it in os.uname().release.split('.')[:2]] >= [6, 6]
    return [f'/tmp/{name}'] + [f'/dev/shm/{name}'] * is_recent


def give(connection, path):
    file = os.open(path, os.O_RDWR)
    os.read(file, 2)
    socket.send_fds(connection, [b'.'], [file])
    return file


def take(connection):
    return socket.recv_fds(connection, 1, 1)[1][0]


def turn(connection):
    same((connection.send(b'.'), connection.recv(1)), (1, b'.'))


@check
def a_file_that_its_sender_keeps_has_one_offset():
    def send(connection):
        file = give(connection, path)
        connection.recv(1)
        same((os.lseek(file, 0, os.SEEK_CUR), os.read(file, 1)), (4, b'4'))
        turn(connection)
        same(os.pread(file, 20, 0), b'01234ab789')

    def receive(connection):
        file, pipe = take(connection), os.pipe()
        same(os.read(file, 2), b'23')
        turn(connection)
        same([error_of(os.lseek, file, 0, os.SEEK_CUR), error_of(os.pread, file, 1, 0)], [errno.ESPIPE] * 2)
        os.write(file, b'ab')
        same(open(path, 'rb').read(), b'01234ab789')
        same((os.splice(file, pipe[1], 1), os.read(pipe[0], 1)), (1, b'7'))
        if path.startswith('/dev/shm'):
            own, passed = (mmap.mmap(it, 10) for it in (os.open(path, os.O_RDWR), file))
            own[:1] = b'!'
            same(passed[:], b'!1234ab789')
            fcntl.fcntl(file, fcntl.F_SETFL, 0)
            same((os.splice(file, pipe[1], 1), os.read(pipe[0], 1)), (1, b'8'))
            passed[:1] = b'0'
            passed.flush()
        connection.send(b'.')
    for path in shared_paths('kept'):
        exchange_file(path, send, receive)
        os.unlink(path)


@check
def shared_memory_that_its_sender_keeps_is_mapped_and_has_no_offset_of_its_own():
    def send(connection):
        file = give(connection, path)
        connection.recv(1)
        same(os.pread(file, 20, 0), b'!123456789')

    def receive(connection):
        file = take(connection)
        with mmap.mmap(file, 10) as pages:
            pages[:1] = b'!'
            pages.flush()
            same(error_of(os.lseek, file, 0, os.SEEK_SET), errno.ESPIPE)
            fcntl.fcntl(file, fcntl.F_SETFL, 0)
            os.fstat(file)
            try:
                same(os.read(file, 1), b'2')
            except OSError as error:
                # Before Linux 6.6.
                same([error.errno, error_of(os.write, file, b'?')], [errno.EINVAL] * 2)
        connection.send(b'.')
    path = '/dev/shm/mapped'
    exchange_file(path, send, receive)
    os.unlink(path)


@check
def a_file_that_its_sender_closes_can_seek():
    def send(connection):
        os.close(give(connection, path))
        connection.recv(1)

    def receive(connection):
        file = take(connection)
        same((os.lseek(file, 3, os.SEEK_CUR), os.read(file, 1), os.pread(file, 1, 0)), (5, b'5', b'0'))
        connection.send(b'.')
    for path in '/tmp/closed', '/dev/shm/closed':
        exchange_file(path, send, receive)
        os.unlink(path)


@check
def an_inherited_file_that_is_passed_on_its_new_node_shows_no_stale_offset():
    def receive():
        # With a regular file as its output, it would trap lseek.
        for output in 1, 2:
            os.dup2(os.open('/dev/null', os.O_WRONLY), output)
        move()
        server = socket.socket(socket.AF_UNIX)
        server.bind('/tmp/receiver')
        server.listen()
        os.mkdir('/tmp/receiving')
        connection, _ = server.accept()
        passed = take(connection)
        await_file('/tmp/advanced')
        same((error_of(os.lseek, passed, 0, os.SEEK_CUR), os.read(passed, 1)), (errno.ESPIPE, b'2'))
        connection.send(b'.')

    def send():
        move()
        connection = socket.socket(socket.AF_UNIX)
        connection.connect('/tmp/receiver')
        fcntl.lockf(locked, fcntl.LOCK_EX)
        same(error_of(socket.send_fds, connection, [b'.'], [locked]), errno.EOPNOTSUPP)
        socket.send_fds(connection, [b'.'], [file])
        os.mkdir('/tmp/passed')
        connection.recv(1)
        same((os.lseek(file, 1, os.SEEK_CUR), os.read(file, 1), os.get_inheritable(file)), (4, b'4', False))
        os.close(locked)
        connection.close()
        answer = request_move(os.getpid(), 'n1')()
        assert f'descriptor {file} leads to another process' in answer, answer
        os.close(file)
        move('n1')
    _, wait_for_receiver = spawn(receive)
    await_file('/tmp/receiving')
    file, locked = (os.open(f'/tmp/inherited-{name}', os.O_CREAT | os.O_RDWR) for name in 'ab')
    os.pwrite(file, b'0123456789', 0)
    _, wait = spawn(send)
    await_file('/tmp/passed')
    same(os.read(file, 2), b'01')
    os.mkdir('/tmp/advanced')
    wait_for_receiver()
    wait()
    same(os.lseek(file, 0, os.SEEK_CUR), 5)


@check
def a_passed_file_shares_its_append_flag():
    def send(connection):
        file = give(connection, path)
        connection.recv(1)
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        turn(connection)
        same((os.lseek(file, 0, os.SEEK_CUR), os.pread(file, 20, 0)), (11, b'0123456789a'))

    def receive(connection):
        file = take(connection)
        turn(connection)
        os.write(file, b'a')
        connection.send(b'.')
    for path in shared_paths('appended'):
        exchange_file(path, send, receive)
        os.unlink(path)


@check
def a_lock_goes_with_a_passed_file():
    def send(connection):
        with open(path) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            socket.send_fds(connection, [b'.'], [file.fileno()])
        turn(connection)

    def receive(connection):
        take(connection)
        connection.recv(1)
        same(error_of(fcntl.flock, open(path), fcntl.LOCK_EX | fcntl.LOCK_NB), errno.EAGAIN)
        connection.send(b'.')
    for path in '/tmp/locked', '/dev/shm/locked':
        exchange_file(path, send, receive)
        os.unlink(path)


@check
def a_writer_returns_only_when_its_pipe_has_room():
    reader, writer = os.pipe()

    def child():
        os.close(reader)
        move()
        os.write(writer, bytes(1 << 20))
    pid, wait = spawn(child)
    os.close(writer)
    select.select([reader], [], [])
    answer = request_move(pid, 'n1')()
    assert 'a full pipe' in answer, answer
    same(len(os.fdopen(reader, 'rb').read()), 1 << 20)
    wait()


@check
def a_moved_receiver_that_traps_lseek_sees_the_shared_offset():
    def in_child(connection):
        file = take(connection)
        turn(connection)
        same((os.lseek(file, 0, os.SEEK_CUR), os.lseek(file, 8, os.SEEK_SET)), (5, 8))
        connection.send(b'.')

    def in_parent(connection):
        file = give(connection, path)
        same((connection.recv(1), os.read(file, 3)), (b'.', b'234'))
        turn(connection)
        same(os.read(file, 1), b'8')
    # A process traps lseek if it moves with a file that another process shares.
    os.open('/etc/passwd', os.O_RDONLY)
    for path in shared_paths('trapped'):
        exchange_file(path, in_child, in_parent)
        os.unlink(path)


@check
def protection_keys_stay_allocated_and_on_their_pages():
    keys = [libc.pkey_alloc(0, 0) for _ in range(3)]
    if -1 in keys:
        return  # The CPU has none.
    page = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE)
    address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(page)))
    same((libc.pkey_free(keys[1]), libc.pkey_mprotect(address, 4096, 3, keys[2]), libc.pkey_set(keys[2], 2)), (0, 0, 0))
    zero = os.open('/dev/zero', os.O_RDONLY)
    for node in 'n2', 'n1':
        move(node)
        same((libc.read(zero, address, 1), ctypes.get_errno()), (-1, errno.EFAULT))
    same((libc.pkey_alloc(0, 0), libc.pkey_set(keys[2], 0), libc.read(zero, address, 1)), (keys[1], 0, 1))


@check
def a_shared_offset_and_a_lock_of_a_deleted_file_survive():
    shared = os.open('/tmp/shared', os.O_CREAT | os.O_RDWR)
    os.write(shared, b'0123456789')

    def child():
        locked = os.open('/tmp/lock', os.O_CREAT | os.O_RDWR)
        fcntl.flock(locked, fcntl.LOCK_EX)
        os.link('/tmp/lock', '/tmp/lock-again')
        os.unlink('/tmp/lock')
        move()
        same(libc.flock(os.open('/tmp/lock-again', os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB), -1)
        os.lseek(shared, 7, os.SEEK_SET)
        os.mkdir('/tmp/sought')
        await_file('/tmp/read')
        same(os.lseek(shared, 0, os.SEEK_CUR), 8)
    _, wait = spawn(child)
    await_file('/tmp/sought')
    same(os.read(shared, 1), b'7')
    os.mkdir('/tmp/read')
    wait()


@check
def forks_on_the_origin_do_not_take_the_ids_of_returning_threads():
    def fork_until_told():
        last = 0
        # Fewer forks than make the pid counter wrap.
        for _ in range(2000):
            if os.path.exists('/tmp/returned'):
                break
            pid = os.fork() or os._exit(0)
            os.waitpid(pid, 0)
            assert pid > last, f'pid {pid} follows {last}'
            last = pid

    def travel():
        for _ in range(20):
            threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
        move('n2')
        os.mkdir('/tmp/left')
        move('n1')
    _, wait = spawn(travel)
    await_file('/tmp/left')
    _, wait_for_forks = spawn(fork_until_told)
    try:
        wait()
    finally:
        os.mkdir('/tmp/returned')
    wait_for_forks()


@check
def a_return_does_not_disturb_the_processes_that_it_pauses():
    (reader, writer), (data, sink) = os.pipe(), os.pipe()

    def confined():
        # A filter that kills for an executable mapping: load the number, mmap?, load the protection, PROT_EXEC?
        steps = [(0x20, 0, 0, 0), (0x15, 0, 3, 9), (0x20, 0, 0, 32), (0x45, 0, 1, 4), (6, 0, 0, 1 << 31),
                 (6, 0, 0, 0x7fff0000)]
        code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *it) for it in steps))
        same(libc.prctl(38, 1, 0, 0, 0), 0)
        same(libc.prctl(22, 2, struct.pack('HP', len(steps), ctypes.addressof(code))), 0)
        os.mkdir('/tmp/confined')
        same(libc.read(reader, ctypes.create_string_buffer(1), 1), 1)

    def polling():
        with select.epoll() as epoll:
            epoll.register(reader, select.EPOLLIN)
            same(libc.epoll_wait(epoll.fileno(), ctypes.create_string_buffer(12), 1, -1), 1)

    def travel():
        for it in reader, writer, data, sink:
            os.close(it)
        threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
        move('n2')
        move('n1')
    waits = [spawn(it)[1] for it in (confined, polling, lambda: same(os.write(sink, bytes(200000)), 200000))]
    await_file('/tmp/confined')
    spawn(travel)[1]()
    os.write(writer, b'..')
    for wait in waits[:2]:
        wait()
    os.close(sink)
    same(len(open(data, 'rb').read()), 200000)
    waits[2]()


@check
def a_call_that_a_return_has_paused_continues_after_a_move():
    reader, writer = os.pipe()

    def polling():
        os.mkdir('/tmp/polling')
        same(libc.poll(ctypes.create_string_buffer(struct.pack('ihh', reader, select.POLLIN, 0)), 1, 1000000), 1)

    def travel():
        threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
        move('n2')
        move('n1')
    pid, wait = spawn(polling)
    await_file('/tmp/polling')
    spawn(travel)[1]()
    move('n2', pid)
    os.write(writer, b'.')
    wait()


@check
def a_read_that_waits_during_the_pre_copy_keeps_its_data():
    """A read from a proxy file pins its buffer, so the data arrives without a page fault."""
    reader, writer = os.pipe()

    def consume():
        os.close(writer)
        memory, count = mmap.mmap(-1, 32 << 20, mmap.MAP_PRIVATE), 0
        memory.write(b'.' * len(memory))
        slots = memoryview(memory)
        for _ in range(2):
            move('n2')
            result = request_move(os.getpid(), 'n1')
            while os.path.islink('request'):
                count += os.readv(reader, [slots[count * mmap.PAGESIZE:][:1]])
            same(result(), '')
        same(memory[:count * mmap.PAGESIZE:mmap.PAGESIZE], b'x' * count)
    pid, wait = spawn(consume)
    while not os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        os.write(writer, b'x')
        time.sleep(0.02)
    wait()


# The container keeps its processes together for a while after System V IPC, so that check comes last.
for one in sorted(CHECKS, key=lambda it: 'system_v' in it.__name__):
    if not sys.argv[1:] or sys.argv[1] in one.__name__:
        print(one.__name__, file=sys.stderr, flush=True)
        spawn(one)[1]()
print('ok')
