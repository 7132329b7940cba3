"""The root of a container against the placeholder of a process of another node, whose pid is the argument."""
import ctypes, errno, os, signal, subprocess, sys

c = ctypes.CDLL(None, use_errno=True)
pid = int(sys.argv[1])
handle = os.pidfd_open(pid)
assert f" /proc/{pid} " in open("/proc/mounts").read(), "it runs on this node"


def refused(what, result):
    assert result == -1 and ctypes.get_errno() == errno.EPERM, (what, result, ctypes.get_errno())


byte = ctypes.create_string_buffer(1)
piece = (ctypes.c_size_t * 2)(ctypes.addressof(byte), 1)
refused("its descriptors", c.syscall(438, handle, 0, 0))
refused("tracing", c.ptrace(0x4206, pid, 0, 0))
refused("its memory", c.process_vm_readv(pid, piece, 1, piece, 1, 0))
refused("its namespaces", c.setns(handle, 0x20000))
refused("uncovering its folder", c.umount2(f"/proc/{pid}".encode(), 2))
assert not os.path.exists(f"/proc/{pid}/mem") and not os.path.exists("/dev/.dvs-view/1")

# A dump of its core would end all who share the memory. `tgkill` is not trapped, and reaches the placeholder itself.
for number in signal.SIGSEGV, signal.SIGABRT, signal.SIGSTOP, signal.SIGKILL:
    assert c.syscall(234, pid, pid, number) == 0
os.kill(pid, 0)
while not os.path.exists(f"/proc/{pid}/cmdline"):
    pass
assert subprocess.run(["true"]).returncode == 0
print("held")
