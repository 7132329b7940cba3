"""Runs in a container: `guest.py FUNCTION ARGUMENT...`."""
import glob
import os
import signal
import subprocess
import sys
import threading
import time


def read(path):
    with open(path) as file:
        return file.read()


def cgroup(v1, v2):
    """The first word of one of this node's cgroup files."""
    path = f'/sys/fs/cgroup/{v1}'
    return read(path if os.path.exists(path) else f'/sys/fs/cgroup/{v2}').split()[0]


def machine():
    """Prints the CPUs and the MiB of memory. Every way of counting them must agree."""
    cpus = {
        os.cpu_count(),
        len(os.sched_getaffinity(0)),
        read('/proc/cpuinfo').count('processor\t'),
        read('/proc/stat').count('\ncpu'),
        len(glob.glob('/sys/devices/system/cpu/cpu[0-9]*/topology/core_cpus_list')),
    }
    memory = {int(read('/proc/meminfo').split()[1]) >> 10, os.sysconf('SC_PHYS_PAGES') >> 8}
    print(*cpus, *memory)


def hold(what, amount, *next_step):
    """Takes MiB of memory or threads, and keeps them while the next step runs as another program."""
    if what == 'memory':
        held = b'x' * (int(amount) << 20)
    else:
        held = threading.Event()
        while threading.active_count() < int(amount):
            start_thread(held) or time.sleep(0.01)
    print('holds', amount, flush=True)
    if next_step:
        print('next', subprocess.call([sys.executable, __file__, *next_step]), flush=True)


def wait_with_memory(mib):
    """Holds memory and an open file of the view until SIGUSR1."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    held = b'x' * (int(mib) << 20)
    with open('/proc/meminfo') as meminfo:
        print(os.getpid(), flush=True)
        signal.sigwait([signal.SIGUSR1])
        print(held.count(b'x') >> 20, meminfo.read().split()[0])


def start_thread(event):
    try:
        threading.Thread(target=event.wait, daemon=True).start()
    except RuntimeError:
        return False
    return True


def threads_until_refused():
    never = threading.Event()
    while start_thread(never):
        pass
    print(threading.active_count())


def spin_until_quota(microseconds):
    while int(cgroup('cpu/cpu.cfs_quota_us', 'cpu.max')) < int(microseconds):
        pass
    print(cgroup('cpu/cpu.cfs_quota_us', 'cpu.max'))


def weight():
    print(cgroup('cpu/cpu.shares', 'cpu.weight'))


globals()[sys.argv[1]](*sys.argv[2:])
