//! Descriptors that are passed to programs of other nodes lead to nothing else there.

use crate::world::World;
use std::fs;

/// Passes folders that others have by the same path, and prints what the other side sees.
const PROGRAM: &str = r"
import array, os, sys, time
from socket import *
role, name = sys.argv[1:3]
if role == 'give':
    while not os.path.exists(name): time.sleep(0.005)
    s = socket(AF_UNIX); s.connect(name); fd = os.open(sys.argv[3], getattr(os, sys.argv[4]))
    s.sendmsg([b'x'], [(SOL_SOCKET, SCM_RIGHTS, array.array('i', [fd]))])
    try: s.recv(1)
    except ConnectionResetError: pass
else:
    s = socket(AF_UNIX); s.bind(name + '.new'); s.listen(); os.rename(name + '.new', name); c, a = s.accept()
    try: data, control, flags, address = c.recvmsg(1, 999)
    except ConnectionResetError: control = []
    fds = array.array('i', control[0][2] if control else b'')
    print(name, [os.listdir('/proc/self/fd/%d' % fd) for fd in fds], flush=True)
";

#[test]
fn a_folder_that_is_passed_is_the_same_one_or_none() {
    needs_containers!();
    if !std::path::Path::new("/usr/bin/python3").exists() {
        println!("SKIPPED: needs python3");
        return;
    }
    let world = World::new();
    fs::write(world.work().join("p.py"), PROGRAM).unwrap();
    // The one who passes sees folders of its own by the paths of others' secrets.
    let script = "mkdir -p other/secret mine/secret; touch other/secret/hidden mine/secret/own\n\
        for how in O_RDONLY O_PATH; do\n\
        python3 p.py take same-$how & python3 p.py give same-$how mine/secret $how; wait\n\
        python3 p.py take bound-$how & unshare -Urm sh -c \"mount --bind mine other && \
            exec python3 p.py give bound-$how other/secret $how\"; wait\n\
        python3 p.py take mounted-$how & unshare -Urm sh -c \"mount -t tmpfs none other && \
            mkdir other/secret && exec python3 p.py give mounted-$how other/secret $how\"; wait\n\
        done";
    let ran = world.run(&["--nodes", "3", "--place", "spread", "--", "bash", "-c", script]);
    // On one node it is passed as ever; between two it is refused where the path leads elsewhere.
    assert!(ran.code == 0 && ran.out.lines().count() == 6, "{ran:?}");
    assert!(!ran.out.contains("hidden"), "somebody else's folder: {ran:?}");
    for how in ["O_RDONLY", "O_PATH"] {
        assert!(ran.out.contains(&format!("same-{how} [['own']]\n")), "{ran:?}");
    }
    world.nothing_left();
}
