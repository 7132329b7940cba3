//! The bounds of relayed output. Its order is checked in `tests/cases`.

use crate::world::{Ran, World};

fn run(program: &str) -> Ran {
    let world = World::new();
    let ran = world.run(&["--nodes=2", "--place=spread", "/usr/bin/python3", "-c", program]);
    world.nothing_left();
    ran
}

#[test]
fn unread_fifo_data_beyond_the_limit_ends_the_programs_with_a_message() {
    needs_containers!();
    let ran = run("
import fcntl, os, signal
for number in range(150):
    os.mkfifo(name := f'/tmp/{number}')
    reader = os.open(name, os.O_RDONLY | os.O_NONBLOCK)
    fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 1 << 20)
    os.write(os.open(name, os.O_WRONLY), bytes(1 << 20))
    os.close(reader)
signal.pause()");
    ran.complains(137, &["FIFOs without a reader hold over 128 MiB"]);
}

#[test]
fn an_unlock_reports_output_that_its_reader_does_not_take() {
    needs_containers!();
    let ran = run("
import os, subprocess, sys
writer = '''import fcntl, os
lock = open('lock', 'a')
fcntl.flock(lock, fcntl.LOCK_EX)
os.write(1, bytes(17 * 4096))
fcntl.flock(lock, fcntl.LOCK_UN)
os.write(2, b'unlocked')'''
child = subprocess.Popen([sys.executable, '-c', writer], stdout=-1, stderr=-1)
print(child.stderr.readline().decode(), len(child.stdout.read()), child.stderr.read(), child.wait())");
    assert!(ran.good().starts_with("dvs: output written under a lock was not read"), "{ran:?}");
    assert!(ran.out.ends_with(" 69632 b'unlocked' 0\n"), "{ran:?}");
}
