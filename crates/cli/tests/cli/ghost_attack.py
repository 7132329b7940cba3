"""A ghost is its guest's own process, which may trace it. It must have nothing more, and lead nowhere."""
import ctypes, errno, os, random, signal, struct, subprocess, sys

c = ctypes.CDLL(None, use_errno=True)
c.syscall.restype = ctypes.c_long
REPORT, PTRACE, PIDFD_GETFD = 8000, 101, 438
SINGLESTEP, GETREGS, SETREGS, SEIZE, INTERRUPT = 9, 12, 13, 0x4206, 0x4207
# A path that does not name /proc leads to the ghost itself, and not to the view of its program.
BARE = '/dev/fd/../..'

def call(*words):
    return c.syscall(*[ctypes.c_long(word) if isinstance(word, int) else word for word in words])

def ghost():
    child = subprocess.Popen(['sh', '-c', 'echo; read x'], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    child.stdout.readline()
    assert 'memfd:' in os.readlink(f'{BARE}/{child.pid}/exe'), 'it was not placed'
    return child

victim, bystander = ghost(), ghost()

# Its descriptors are the guest's, and one for its signals.
handle = os.pidfd_open(victim.pid)
taken = [call(PIDFD_GETFD, handle, number, 0) for number in range(64)]
names = {os.readlink(f'/proc/self/fd/{one}') for one in taken if one >= 0}
assert '/dev/null' in names and all(name in ('/dev/null', 'anon_inode:[signalfd]') or name.startswith('pipe:') for name in names), names

# Its binary, which all ghosts share, cannot be changed.
binary = os.open(f'{BARE}/{victim.pid}/exe', os.O_RDONLY)
before = os.pread(binary, 1 << 20, 0)
def refused(change):
    try: change()
    except OSError: return True
assert refused(lambda: os.write(os.open(f'/proc/self/fd/{binary}', os.O_WRONLY), b'x'))
assert refused(lambda: os.truncate(f'/proc/self/fd/{binary}', 0))

# Nobody else reports for it.
for what in range(6): assert call(REPORT, 9, 0, victim.pid, 0, 0, what) == -1 and ctypes.get_errno() == errno.ENOSYS

# Made to report nonsense, it harms its own program at most.
assert call(PTRACE, SEIZE, victim.pid, 0, 0) == 0 and call(PTRACE, INTERRUPT, victim.pid, 0, 0) == 0
os.waitpid(victim.pid, 0)
registers = ctypes.create_string_buffer(27 * 8)
assert call(PTRACE, GETREGS, victim.pid, 0, registers) == 0
words = list(struct.unpack('27q', registers))
R10, R9, R8, RAX, RDX, RSI, RDI, ORIG_RAX, RIP = 7, 8, 9, 10, 12, 13, 14, 15, 16
with open(f'{BARE}/{victim.pid}/mem', 'r+b', 0) as memory: os.pwrite(memory.fileno(), b'\x0f\x05', words[RIP])
random.seed(1)
for _ in range(300):
    for register in R10, R8, RDX, RSI, RDI: words[register] = random.choice([0, 1, -1, 17, 28, 65, 1 << 31, 1 << 40, bystander.pid])
    words[RDI] = random.choice([0, -1, 17, 23, 28, 65, 1 << 40])
    words[R9], words[RAX], words[ORIG_RAX] = random.randrange(6), REPORT, -1
    assert call(PTRACE, SETREGS, victim.pid, 0, struct.pack('27q', *words)) == 0
    assert call(PTRACE, SINGLESTEP, victim.pid, 0, 0) == 0
    if not os.WIFSTOPPED(os.waitpid(victim.pid, 0)[1]): break
else:
    os.kill(victim.pid, signal.SIGKILL); os.waitpid(victim.pid, 0)
victim.returncode = 0

assert os.pread(binary, 1 << 20, 0) == before
for child in bystander, ghost():
    child.communicate(b'\n')
    assert child.returncode == 0
print('held')
