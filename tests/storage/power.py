"""A detached container changes files, its own and those of a lower layer, while its whole node is killed.

Every second time the node's disk loses its power first: ext4 on a loop device is shut down without writing its journal
or pages, as xfstests does it. The same changes are made natively beside it. After each start the tree must be as after
the last acknowledged change or the next one, and `dvs fs check` clean. To be run as pid 1, with mounts of its own."""
import fcntl
import json
import os
import random
import shutil
import signal
import struct
import subprocess
import sys
import time
from pathlib import Path
from changes import change, picture

EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
CRASHES_OF_A_CONTAINER = 5
DVS, CRASHES, SEED = sys.argv[1:]
IMAGE, DISK, LOWER, NATIVE = (Path(name).absolute() for name in ('disk.img', 'disk', 'lower', 'native'))


def run(*words):
    ran = subprocess.run(words, cwd=LOWER, capture_output=True, text=True, timeout=120)
    assert ran.returncode == 0, ran
    return ran.stdout


def shut_down_disk():
    disk = os.open(DISK, os.O_RDONLY)
    fcntl.ioctl(disk, EXT4_IOC_SHUTDOWN, struct.pack('I', NO_LOG_FLUSH))
    os.close(disk)


def crash(power):
    if power:
        # An fsync that races with the shutdown can succeed without having synced, so nobody may acknowledge it.
        os.kill(-1, signal.SIGSTOP)
        shut_down_disk()
    os.kill(-1, signal.SIGKILL)
    try:
        while True:
            os.wait()
    except ChildProcessError:
        pass
    if power:
        run('umount', DISK)
        # Until the kernel has let the old file system go.
        while run('losetup', '-j', IMAGE):
            time.sleep(0.01)
        run('mount', '-o', 'loop', IMAGE, DISK)


def one_container(first_crash):
    """How many changes were acknowledged."""
    seed, done = f'{SEED}-{first_crash}', 0
    shutil.copytree(LOWER, NATIVE)
    run(DVS, 'run', '-d', '--name=box', '--isolated', '--network=none', 'sleep', 'infinity')
    for number in range(CRASHES_OF_A_CONTAINER + 1):
        pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        with subprocess.Popen([DVS, 'exec', '-i', 'box', sys.executable, 'changes.py'], **pipes) as inside:
            def line():
                return inside.stdout.readline() or sys.exit(f'it ended early: {inside.stderr.read()}')

            found, before = json.loads(line()), picture(NATIVE)
            if found != before:
                unsynced = change(NATIVE, seed, done, sync=id)
                done += 1
                differ = [name for name in found | before if found.get(name) != before.get(name)]
                assert found == picture(NATIVE), f'after crash {first_crash + number}: {differ}'
                # Its maker was killed before it had synced it, and from now on it counts as acknowledged.
                run(DVS, 'exec', 'box', 'sync', *(path.relative_to(NATIVE) for path in unsynced))
            if number == CRASHES_OF_A_CONTAINER:
                break
            print(seed, done, file=inside.stdin, flush=True)
            acknowledged = [line() for _ in range(random.randrange(1, 30))]
            time.sleep(random.random() / 100)
            crash(power=(first_crash + number) % 2 == 0)
            for _ in acknowledged + inside.stdout.readlines():
                change(NATIVE, seed, done, sync=id)
                done += 1
        run(DVS, 'node', 'start')
        run(DVS, 'fs', 'check', 'box')
        run(DVS, 'start', 'box')
    run(DVS, 'rm', '-f', 'box')
    shutil.rmtree(NATIVE)
    return done


def checksums():
    """Files with checksums are overwritten in place: before a power cut, which loses their new time, and on a full disk."""
    def inside(script):
        return run(DVS, 'exec', '-w', '/srv', 'clone', 'sh', '-ec', script)

    run(DVS, 'run', '-d', '--name=box', '-w', '/srv', 'sh', '-c', 'for i in $(seq 0 300); do echo old >$i; done')
    run(DVS, 'wait', 'box')
    run(DVS, 'snapshot', 'create', 'box', 'then')
    run(DVS, 'run', '-d', '--name=clone', '--image=snapshot:then', 'sleep', 'infinity')
    inside('echo new | dd of=0 conv=notrunc,fdatasync')
    crash(power=True)
    run(DVS, 'node', 'start')
    run(DVS, 'fs', 'check', 'clone')
    run(DVS, 'start', 'clone')
    assert inside('cat 0 1') == 'new\nold\n'
    inside('! dd if=/dev/zero of=large bs=1M; sync large; ! dd if=/dev/zero of=rest bs=4k')
    refused = subprocess.run([DVS, 'snapshot', 'create', 'clone', 'full'], capture_output=True, text=True)
    assert 'No space' in refused.stderr and not (DISK / 'state/snapshots/full').exists(), refused
    assert inside('for i in $(seq 300); do echo new 1<>$i; done; rm large rest; sort -u *') == 'new\n'
    run(DVS, 'fs', 'check', 'clone')
    run(DVS, 'rm', '-f', 'box', 'clone')


def whole_tree():
    """What `syncfs` acknowledges is there, also of files that are still open, and of another node's."""
    # The shell waits by itself. A placed program would have its daemon hold the open file, and one that is killed then
    # together with its keeper never ends (docs/reference/known-bugs.md), whereas a power cut takes the kernel, too.
    write = 'for i in $(seq 20); do echo $i >$i; done; exec 3>open; echo 21 >&3; sync -f /; echo synced; read _'
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    shared = DISK / 'shared'
    for place in ['-w', '/srv'], ['-v', f'{shared}:/srv', '-w', '/srv', '--nodes=2', '--place=spread']:
        shared.mkdir()
        run(DVS, 'node', 'start')
        run(DVS, 'run', '-d', '--name=box', *place, 'sleep', 'infinity')
        with subprocess.Popen([DVS, 'exec', '-i', 'box', 'sh', '-c', 'sh -ec "$0"; exit', write], **pipes) as inside:
            assert inside.stdout.readline() == b'synced\n'
            crash(power=True)
        run(DVS, 'node', 'start')
        if '-v' in place:
            found = [file.read_text() for file in shared.iterdir()]
        else:
            run(DVS, 'start', 'box')
            found = run(DVS, 'exec', 'box', 'find', '-type', 'f', '-exec', 'cat', '{}', '+').split()
        assert sorted(map(int, found)) == list(range(1, 22)), (place, found)
        run(DVS, 'rm', '-f', 'box')
        shutil.rmtree(shared)


def failed_disk():
    """No way to sync reports success for a change that a failed disk has lost."""
    shared = DISK / 'shared'
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    for place in ['--isolated'], ['--file-server', '-v', f'{shared}:/srv'], ['--nodes=2', '--place=spread']:
        shared.mkdir()
        run(DVS, 'node', 'start')
        run(DVS, 'run', '-d', '--name=box', *place, 'sleep', 'infinity')
        program = ['sh', '-c', '"$@"; exit', '-', sys.executable, '-c', Path('unsynced.py').read_text()]
        with subprocess.Popen([DVS, 'exec', '-i', '-w', '/srv', 'box', *program], **pipes) as inside:
            assert inside.stdout.readline() == 'changed\n'
            shut_down_disk()
            acknowledged = inside.communicate('\n', timeout=120)[0]
        assert acknowledged == '[]\n', (place, acknowledged)
        crash(power=True)
        run(DVS, 'node', 'start')
        run(DVS, 'rm', '-f', 'box')
        shutil.rmtree(shared, ignore_errors=True)


def main():
    assert os.getpid() == 1, 'it kills all processes that it sees'
    print(f'DVS_SEED={SEED}', flush=True)
    random.seed(SEED)
    for number in range(60):
        folder = LOWER / f'tree/folder{number % 6}'
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f'file{number}').write_bytes(random.randbytes(random.randrange(100_000)))
    shutil.copy('changes.py', LOWER)
    DISK.mkdir()
    run('mkfs.ext4', '-q', '-b', '4096', IMAGE, '256M')
    run('mount', '-o', 'loop', IMAGE, DISK)
    os.environ['DVS_STATE_DIR'] = str(DISK / 'state')
    done = sum(map(one_container, range(0, int(CRASHES), CRASHES_OF_A_CONTAINER)))
    checksums()
    whole_tree()
    failed_disk()
    run(DVS, 'node', 'stop', '--all')
    print(f'{CRASHES} kills, half with a power cut: all of {done} acknowledged changes are there')


main()
