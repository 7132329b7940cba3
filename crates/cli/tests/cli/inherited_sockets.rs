//! Which inherited sockets let a program leave its node; what it sees there is in `tests/cases`.

use crate::world::World;
use std::fs;

const PROGRAM: &str = r"
import os, struct, subprocess, sys
from socket import *
def ran(name, end):
    there = subprocess.check_output(['readlink', '/proc/self/ns/pid'], pass_fds=[end.fileno()], text=True)
    print(name, 'stays' if there.strip() == os.readlink('/proc/self/ns/pid') else 'goes', flush=True)
if sys.argv[1] == 'kinds':
    a, b = socketpair(); ran('pair', b)
    a.close(); ran('closed', b)
    a, b = socketpair(type=SOCK_DGRAM); ran('datagrams', b)
    a, b = socketpair(type=SOCK_SEQPACKET); ran('records', b)
    a, b = socketpair(); a.bind('\0name'); ran('named', a); ran('its peer', b)
    a, b = socketpair(); b.setsockopt(SOL_SOCKET, SO_PASSCRED, 1); ran('credentials', b)
    a, b = socketpair(); b.setsockopt(SOL_SOCKET, SO_RCVTIMEO, struct.pack('ll', 0, 9000)); ran('timeout', b)
    a, b = socketpair(); send_fds(a, [b'x'], [0]); ran('descriptors', b)
    a, b = socketpair(); b.send(b'x'); a.close(); ran('error', b)
    ran('alone', socket(AF_UNIX))
elif sys.argv[1] != 'child':
    a, b = socketpair(); child = subprocess.Popen([sys.executable, 'p.py', 'child'], stdin=b); b.close()
    a.recv(1)
    a.send(b'x', MSG_OOB) if sys.argv[1] == 'urgent' else send_fds(a, [b'x'], [os.memfd_create('m')])
    print(child.wait())
else:
    s = socket(fileno=0); maker = struct.unpack('3i', s.getsockopt(SOL_SOCKET, SO_PEERCRED, 12))[0]
    s.send(b'.'); print(maker == os.getppid(), s.recv(1), flush=True)
";

fn run(role: &str) -> Option<(String, String)> {
    if !std::path::Path::new("/usr/bin/python3").exists() {
        println!("SKIPPED: needs python3");
        return None;
    }
    let world = World::new();
    fs::write(world.work().join("p.py"), PROGRAM).unwrap();
    let ran = world.run(&["--nodes=2", "--place=spread", "/usr/bin/python3", "p.py", role]);
    assert_eq!(ran.code, 0, "{ran:?}");
    world.nothing_left();
    Some((ran.out, ran.err))
}

#[test]
fn only_plain_pairs_of_streams_are_carried() {
    needs_containers!();
    let Some((out, _)) = run("kinds") else { return };
    let gone: Vec<&str> = out.lines().filter_map(|line| line.strip_suffix(" goes")).collect();
    assert_eq!((gone, out.lines().count()), (vec!["pair", "closed"], 11), "{out}");
}

#[test]
fn what_cannot_be_passed_ends_the_connection_with_a_line() {
    needs_containers!();
    for (role, cause) in [("memory", "a memfd"), ("urgent", "out of band")] {
        let Some((out, err)) = run(role) else { return };
        assert_eq!(out, "True b''\n0\n");
        assert!(err.contains("run with --place home") && err.contains(cause), "{err}");
    }
}
