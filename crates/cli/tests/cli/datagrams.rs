//! Unix sockets of datagrams between nodes, where no machine of its own can be the model: `/dev`, and nodes that die.

use crate::world::{World, eventually, wait};
use std::fs;
use std::process::Stdio;

const TWO: [&str; 5] = ["run", "--nodes", "2", "--place", "spread"];

/// Takes messages at a path until one says "end".
const INBOX: &str = r"
import os, socket, sys
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.bind(sys.argv[1]); open('ready', 'w').close()
while (data := s.recv(99)) != b'end': print(data.decode(), flush=True)
os.remove(sys.argv[1])
";

#[test]
fn the_socket_of_the_system_log_is_reached_from_other_nodes() {
    needs_python!();
    let world = World::new();
    fs::write(world.work().join("inbox.py"), INBOX).unwrap();
    let send = "import socket, sys; socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\
                .sendto(sys.argv[1].encode(), '/dev/log')";
    fs::write(world.work().join("send.py"), send).unwrap();
    // Twice: the second one finds what the first has left.
    // The senders' shell is placed, and they come back to the first node.
    let script = "for i in 1 2; do\n\
                  python3 inbox.py /dev/log & until [ -e ready ]; do :; done; rm ready\n\
                  sh -c 'for word in one two three end; do python3 send.py $word; done' || exit; wait; done";
    let ran = world.output(&[&TWO[..], &["--", "bash", "-c", script]].concat());
    assert_eq!((ran.code, ran.out.as_str()), (0, "one\ntwo\nthree\none\ntwo\nthree\n"), "{ran:?}");
    world.nothing_left();
}

#[test]
fn a_socket_is_reached_as_soon_as_its_file_is_there() {
    needs_python!();
    let world = World::new();
    // On n2, while the interpreter that starts it, the first program, is on n1.
    let client = "import os, socket\n\
                  s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n\
                  for name in map(str, range(50)):\n\
                  \x20   while not os.path.exists(name): pass\n\
                  \x20   s.sendto(b'x', name)";
    fs::write(world.work().join("client.py"), client).unwrap();
    let server = "import socket, subprocess, sys\n\
                  client = subprocess.Popen([sys.executable, 'client.py'])\n\
                  for name in map(str, range(50)):\n\
                  \x20   s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.settimeout(20)\n\
                  \x20   s.bind(name); s.recv(9)\n\
                  print('all', client.wait())";
    fs::write(world.work().join("server.py"), server).unwrap();
    let ran = world.output(&[&TWO[..], &["--", "python3", "server.py"]].concat());
    assert_eq!((ran.code, ran.out.as_str()), (0, "all 0\n"), "{ran:?}");
    world.nothing_left();
}

#[test]
fn who_sends_to_a_node_that_dies_is_refused() {
    needs_python!();
    let world = World::new();
    let server = "import socket, time\n\
                  s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.bind('inbox')\n\
                  open('ready', 'w').close(); time.sleep(1000)";
    fs::write(world.work().join("server.py"), server).unwrap();
    // The interpreter itself is the first program, on n1; with two nodes what it starts goes to n2.
    let client = "import os, socket, subprocess, sys, time\n\
                  server = subprocess.Popen([sys.executable, 'server.py'])\n\
                  while not os.path.exists('ready'): time.sleep(0.01)\n\
                  s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.connect('inbox')\n\
                  s.setblocking(False)\n\
                  try:\n\
                  \x20   while True: s.send(b'x')\n\
                  except BlockingIOError: open('full', 'w').close()\n\
                  s.setblocking(True)\n\
                  try:\n\
                  \x20   while True: s.send(b'x')\n\
                  except ConnectionRefusedError: print('refused')\n\
                  server.wait()";
    fs::write(world.work().join("client.py"), client).unwrap();
    let mut command = world.dvs(&[&TWO[..], &["--", "python3", "client.py"]].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    eventually("the queue is full", || world.work().join("full").exists());
    world.kill_node("n2");
    let ran = wait(child);
    assert_eq!((ran.code, ran.out.as_str()), (0, "refused\n"), "{ran:?}");
    world.nothing_left();
}
