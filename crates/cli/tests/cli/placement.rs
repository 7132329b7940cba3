//! Where programs go, what keeps them together, and what a guest gains by attacking its ghosts.

use crate::world::World;

/// Programs that ran on another node than their caller.
fn placed(world: &World, script: &str) -> u64 {
    let ran = world.run(&["--nodes=3", "--stats=json", "sh", "-c", script]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let statistics: serde_json::Value =
        serde_json::from_str(ran.err.lines().last().unwrap()).unwrap();
    statistics["placed"].as_u64().unwrap()
}

#[test]
fn by_default_work_that_keeps_the_home_busy_is_spread() {
    needs_containers!();
    let world = World::new();
    // All are busy until the last one has begun.
    let busy = "for i in $(seq $((2 * $(nproc) + 4))); do sh -c ': >$0; until [ -e go ]; do :; done' $i & \
                until [ -e $i ]; do :; done; done; : >go; wait";
    assert!(placed(&world, busy) > 0);
    world.nothing_left();
}

#[test]
fn a_program_that_traps_seeks_is_confined_like_any_other() {
    needs_containers!();
    let world = World::new();
    // Each node's programs, with and without an inherited file, must all print the same line.
    let script = r#"show='echo $(readlink /proc/self/root /proc/self/ns/*) $(ls /proc/self/fd/ | grep -vx 7) $(cat /proc/self/cgroup \
            /proc/self/limits) $(grep -E "^(Cap|Sec|NoNew|Uid|Gid|Groups|SigIgn|SigBlk)" /proc/self/status)'
        for _ in 1 2 3 4; do sh -c "$show"; done | sort -u >plain
        for _ in 1 2 3 4; do sh -c "readlink /proc/self/fd/7 >>links; $show" 7<plain; done | sort -u >trapping
        grep -c dvs-attached links; diff plain trapping"#;
    let ran = world.run(&["--nodes=2", "--place=spread", "--cap-drop=CHOWN", "bash", "-c", script]);
    assert!(ran.code == 0 && ran.out.trim().parse::<u32>().unwrap() > 0, "{ran:?}");
    world.nothing_left();
}

/// Says on how many other nodes than its own the workers of a pool run, and what they start; then the same of a worker
/// that gets no semaphore, and of a program that is started while there is a semaphore of another kind.
const POOL: &str = r#"
import ctypes, multiprocessing, os, subprocess, sys
def node(): return os.readlink('/proc/self/ns/net')
def started(): return subprocess.check_output(['/bin/readlink', '/proc/self/ns/net'], text=True).strip()
def job(_): return node(), started()
def alone(parent): sys.exit(int(node() != parent))
if __name__ == '__main__':
    context = multiprocessing.get_context(sys.argv[1])
    first = context.Process(target=alone, args=[node()]); first.start(); first.join()
    with context.Pool(3) as pool: workers, programs = zip(*pool.map(job, range(12)))
    ctypes.CDLL(None).sem_open(b'/abcdef', os.O_CREAT, 0o600, 0)
    print(*(len(set(some) - {node()}) for some in [workers, programs, [started()]]), first.exitcode)
"#;

#[test]
fn a_placed_program_that_reads_the_same_bytes_as_its_parent_is_ended() {
    needs_containers!();
    // The child holds a copy of both lines before the parent reads the first.
    let child = "until read -t 0; do sleep .01; done; touch sent; until [ -e read ]; do sleep .01; done; read x";
    let script = format!(
        "printf 'a\\nb\\n' | {{ bash -c '{child}' <&0 & until [ -e sent ]; do :; done; read y; : >read; wait $!; echo $y $?; }}"
    );
    let world = World::new();
    let ran =
        world.output(&["run", "--nodes", "2", "--place", "spread", "--", "bash", "-c", &script]);
    assert_eq!(ran.out, "a 137\n", "{ran:?}");
    assert!(ran.err.contains("have read the same bytes of a pipe"), "{ran:?}");
}

#[test]
fn no_byte_of_a_socket_is_read_twice_unnoticed() {
    needs_python!();
    let script = "import os, socket, subprocess, sys
ours, theirs = socket.socketpair()
ours.send(b'ab')
child = subprocess.Popen(['bash', '-c', 'until read -t 0; do :; done; : >sent; until [ -e read ]; do :; done; read -n 1; echo $REPLY' + sys.argv[1]], stdin=theirs)
while not os.path.exists('sent'): pass
theirs.recv(1), open('read', 'w').close()
print(child.wait())";
    // The second child is still writing when it is killed.
    for rest in ["", "; while [ $REPLY = a ]; do echo a; done"] {
        let place = ["run", "--nodes", "2", "--place", "spread", "--"];
        let ran = World::new().output(&[&place[..], &["python3", "-c", script, rest]].concat());
        // The origin may notice in time that the child's copy is outdated, and recall it.
        let is_ended = ran.out.ends_with("-9\n") && ran.err.contains("have read the same bytes");
        assert!(is_ended || ran.out == "b\n0\n", "{ran:?}");
    }
}

#[test]
fn no_byte_of_a_passed_connection_is_read_twice_unnoticed() {
    needs_python!();
    let child = "import os, select, socket
control = socket.socket(fileno=0)
line = socket.recv_fds(control, 1, 1)[1][0]
select.select([line], [], [])
open('sent', 'w').close()
while not os.path.exists('read'): pass
byte = os.read(line, 1)
os.write(line, b'.'), control.recv(1), print(byte)";
    let script = "import os, socket, subprocess, sys
(ours, theirs), (client, line) = socket.socketpair(), socket.socketpair()
child = subprocess.Popen(['python3', '-c', sys.argv[1]], stdin=theirs)
client.send(b'ab'), socket.send_fds(ours, [b'x'], [line.fileno()])
while not os.path.exists('sent'): pass
line.recv(1), open('read', 'w').close()
client.recv(1) and ours.send(b'.')
print(child.wait())";
    let place = ["run", "--nodes", "2", "--place", "spread", "--"];
    let ran = World::new().output(&[&place[..], &["python3", "-c", script, child]].concat());
    let is_ended = ran.code == 137 && ran.err.contains("same bytes of a passed connection");
    assert!(is_ended || ran.out == "b'b'\n0\n", "{ran:?}");
}

#[test]
fn workers_of_python_stay_with_their_semaphores_and_what_they_start_is_spread() {
    needs_containers!();
    if !std::path::Path::new("/usr/bin/python3").exists() {
        return println!("SKIPPED: needs python3");
    }
    let world = World::new();
    std::fs::write(world.work().join("pool.py"), POOL).unwrap();
    for (way, said) in [("fork", "0 2 1 0\n"), ("spawn", "0 2 1 1\n"), ("forkserver", "0 2 1 0\n")]
    {
        let ran =
            world.run(&["--nodes=3", "--place=spread", "/usr/bin/python3", "-B", "pool.py", way]);
        assert_eq!(ran.good(), said, "{way}");
    }
    world.nothing_left();
}

#[test]
fn the_cpus_that_programs_are_placed_by_follow_an_update() {
    needs_containers!();
    if dvs_sys::process::effective_ids().0 != 0 {
        return println!("SKIPPED: limits need root here");
    }
    let cluster = crate::world::cluster::Cluster::new("2");
    cluster.good(&["run", "-d", "--name=it", "--nodes=2", "--cpus=0.5", "sleep", "1000"]);
    cluster.good(&["update", "--cpus=-1", "it"]);
    let all = format!("{}\n", 2 * std::thread::available_parallelism().unwrap().get());
    crate::world::eventually("all CPUs count", || cluster.good(&["exec", "it", "nproc"]) == all);
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

/// Starts a node that takes itself for one of another machine, on which so many tasks run.
fn start_on_machine(world: &World, number: u8, tasks: u32) {
    // A container gets a /proc only where one is mounted that has nothing covered.
    let script =
        "mkdir proc$1 && mount -t proc proc proc$1 && echo $1$1$1$1-0000-0000-0000 >boot$1 &&
        echo $2.00 0.00 0.00 $2/9999 1 >load$1 && mount --bind load$1 /proc/loadavg &&
        mount --bind boot$1 /proc/sys/kernel/random/boot_id && exec \"$0\" node start --name n$1";
    let (dvs, mut command) = (world.dvs(&[]), std::process::Command::new("unshare"));
    command.args(["--mount", "sh", "-c", script]).arg(dvs.get_program());
    command.args([number.to_string(), tasks.to_string()]).current_dir(world.work());
    command.envs(dvs.get_envs().filter_map(|(name, value)| Some((name, value?))));
    crate::world::finish(command).good();
}

#[test]
fn hosts_that_are_busy_with_something_else_get_no_programs() {
    needs_containers!();
    if dvs_sys::process::effective_ids().0 != 0 {
        return println!("SKIPPED: only root can show a node another /proc/loadavg");
    }
    let world = World::new();
    for (number, tasks) in [(1, 5000), (2, 5000), (3, 1)] {
        start_on_machine(&world, number, tasks);
    }
    let ran = world.run(&[
        "--nodes=3",
        "--stats",
        "sh",
        "-c",
        "for i in 1 2 3 4; do (/bin/true; :) done",
    ]);
    assert!(ran.err.contains("n3: 4 programs placed"), "{ran:?}");
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn a_program_that_reaches_for_what_another_node_shares_ends_with_a_line() {
    needs_python!();
    let world = World::new();
    // Both have their nodes before anything is shared.
    let program = "import ctypes, os, socket, sys, time\n\
        c, what = ctypes.CDLL(None), sys.argv[1]\n\
        def wait(name):\n\
        \x20   while not os.path.exists(what + name): time.sleep(0.01)\n\
        def say(name): open(what + name, 'w').close()\n\
        make = {'shm': lambda: c.shmget(77, 4096, 0o1600), 'mq': lambda: c.mq_open(b'/q', os.O_CREAT, 0o600, None)}\n\
        if sys.argv[2:]:\n\
        \x20   say('away'); wait('made')\n\
        \x20   make.get(what, lambda: socket.create_connection(('127.0.0.1', 80)))(); sys.exit()\n\
        other = os.spawnv(os.P_NOWAIT, sys.executable, sys.orig_argv + ['other']); wait('away')\n\
        held = make.get(what, lambda: socket.create_server(('127.0.0.1', 80)))(); say('made')\n\
        print(os.waitpid(other, 0)[1])";
    for (what, named) in [("shm", "key 0x4d"), ("mq", "queue"), ("tcp", "TCP port 80")] {
        let ran = world.run(&[
            "--nodes=2",
            "--place=spread",
            "--network=none",
            "/usr/bin/python3",
            "-c",
            program,
            what,
        ]);
        assert_eq!((ran.out.as_str(), ran.err.lines().count()), ("9\n", 1), "{ran:?}");
        assert!(ran.err.contains(named) && ran.err.contains("--place home"), "{ran:?}");
    }
    world.nothing_left();
}

#[test]
fn a_ghost_has_nothing_that_its_guest_had_not() {
    needs_python!();
    let world = World::new();
    std::fs::write(world.work().join("attack.py"), include_str!("ghost_attack.py")).unwrap();
    let ran = world.run(&["--nodes=2", "--place=spread", "/usr/bin/python3", "attack.py"]);
    assert_eq!(ran.good(), "held\n");
    world.nothing_left();
}

/// No case: natively it would end all programs of its user.
#[test]
fn a_signal_for_everybody_reaches_all_nodes_and_spares_its_sender() {
    needs_containers!();
    let world = World::new();
    let script = r#"trap 'echo first' TERM
        for i in 1 2 3; do
            sh -c '(trap ": >got$0; exit" TERM; : >up$0; while :; do sleep 0.05; done) &' $i
            until [ -e up$i ]; do sleep 0.02; done
        done
        sh -c 'kill -TERM -1; echo sender $?'
        for i in 1 2 3; do until [ -e got$i ]; do sleep 0.02; done; done"#;
    let ran = world.run(&["--nodes=3", "--place=spread", "sh", "-c", script]);
    assert_eq!((ran.code, &*ran.out), (0, "sender 0\nfirst\n"), "{ran:?}");
    world.nothing_left();
}
