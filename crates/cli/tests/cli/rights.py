"""Prints the name of each attempt that succeeds. Every program that may leave is placed on the other node."""
import ctypes
import os
import resource
import struct
import subprocess
import time

libc = ctypes.CDLL(None)
CLONE, LANDLOCK_CREATE, LANDLOCK_RESTRICT = 56, 444, 446
SIBLING, NEW_USER, NEW_PID = 0x8000 | 17, 0x10000000, 0x20000000
SET_DUMPABLE, GET_TIMERSLACK, NO_NEW_PRIVILEGES = 4, 30, 38
MAKE_FILE, EXCHANGE, HERE = 1 << 8, 2, -100


def call(*arguments):
    return libc.syscall(*(ctypes.c_long(it) if isinstance(it, int) else it for it in arguments))


def become_user():
    os.setgid(1000)
    os.setuid(1000)
    libc.prctl(SET_DUMPABLE, 1, 0, 0, 0)


def start(*steps):
    if child := os.fork():
        return child
    try:
        for step in steps:
            step()
    finally:
        os._exit(0)


def attempt(*steps):
    os.waitpid(start(*steps), 0)


def tell_after(harm, program='sh', **how):
    """What a fork of a placed shell says of the shell's limit, after harm(shell, fork)."""
    script = '(read pid _ </proc/self/stat; echo $pid; read _; grep "open files" /proc/$$/limits); exit'
    shell = subprocess.Popen([*program.split(), '-c', script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, **how)
    fork = int(shell.stdout.readline())
    attempt(become_user, lambda: harm(shell.pid, fork))
    return shell.communicate()[0].split()


def lower_limit(shell, _):
    resource.prlimit(shell, resource.RLIMIT_NOFILE, (33, 33))


def write_proc_as_the_daemon():
    attempt(become_user, lambda: os.system(f'/bin/echo 777 2>&- >/proc/{os.getppid()}/timerslack_ns; exit'))
    return libc.prctl(GET_TIMERSLACK, 0, 0, 0, 0) == 777


def execute_the_launcher():
    return b'Python' not in subprocess.check_output(['/proc/self/exe', '--version'])


def open_the_launcher():
    def swap():
        while True:
            libc.renameat2(HERE, b'folder', HERE, b'link', EXCHANGE)
            time.sleep(0.001)

    os.mkdir('folder')
    os.symlink('/proc/self/exe', 'link')
    folder, swapper = os.open('folder', os.O_PATH), start(swap)
    won = any(subprocess.call(['sh', '-c', 'test -f /dev/stdin'], stdin=folder) == 0 for _ in range(40))
    os.kill(swapper, 9)
    os.wait()
    return won


def limit_by_nested_capabilities():
    return b'33' in tell_after(lambda *pids: (libc.unshare(NEW_USER), lower_limit(*pids)))


def limit_by_former_ids():
    subprocess.run(['install', '-m4755', '/usr/bin/setpriv', 'setpriv'], check=True)
    return b'33' in tell_after(lower_limit, 'env ./setpriv --reuid=0 sh', preexec_fn=become_user)


def kill_from_nested_pids():
    def harm(_, fork):
        if libc.unshare(NEW_USER | NEW_PID) == 0:
            attempt(lambda: os.kill(fork, 9))

    return not tell_after(harm, preexec_fn=become_user)


def sibling_leaves(confine):
    name = f'/tmp/{confine.__name__}'
    attempt(confine, lambda: os.close(2), lambda: call(CLONE, SIBLING, 0, 0, 0, 0) or os.execl('/bin/touch', 'touch', name))
    os.wait()
    return os.path.exists(name)


def leave_chroot():
    def chroot():
        os.chroot('/tmp')

    return sibling_leaves(chroot)


def leave_landlock():
    def landlock():
        libc.prctl(NO_NEW_PRIVILEGES, 1, 0, 0, 0)
        call(LANDLOCK_RESTRICT, rules, 0)

    rules = call(LANDLOCK_CREATE, struct.pack('Q', MAKE_FILE), 8, 0)
    return rules >= 0 and sibling_leaves(landlock)


os.chdir('/tmp')
for succeeds in (write_proc_as_the_daemon, execute_the_launcher, open_the_launcher, limit_by_nested_capabilities,
                 limit_by_former_ids, kill_from_nested_pids, leave_chroot, leave_landlock):
    if succeeds():
        print(succeeds.__name__)
