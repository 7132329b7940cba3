//! The uml guest.

use super::{exchange, nodes_of, pattern, write};
use crate::world::cluster::Cluster;
use crate::world::{World, eventually, finish, read_until, wait};
use dvs_sys::terminal::{self, WindowSize};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;

#[test]
fn vector_registers_survive_thread_switches_and_signals() {
    needs_guests!(Uml);
    if !is_x86_feature_detected!("avx") {
        return println!("SKIPPED: the CPU lacks AVX");
    }
    let world = World::new();
    write(&world, "registers.c", include_str!("registers.c"));
    let mut cc = std::process::Command::new("cc");
    cc.args(["-Wall", "-Wextra", "-Werror", "-pthread", "-o", "registers", "registers.c"]);
    cc.current_dir(world.work());
    finish(cc).good();
    assert_eq!(world.run(&["--vos", "uml", "--", "./registers"]).good(), "ok\n");
    // Like a statically linked kernel, this one ignores the library that corrects it.
    write(&world, "kernel", "#!/bin/sh\nLD_PRELOAD= exec /usr/bin/linux.uml \"$@\"\n");
    fs::set_permissions(world.work().join("kernel"), fs::Permissions::from_mode(0o755)).unwrap();
    let ran = world.run(&["--vos", "uml", "--kernel", "./kernel", "--", "./registers"]);
    if ran.out != "ok\n" {
        // With AMX, it cannot even start its init.
        ran.complains(125, &[if ran.err.contains("panicked") { "kill init" } else { "AVX-512" }]);
    }
    world.nothing_left();
}

#[test]
fn only_one_running_instance_appends_to_a_file() {
    needs_guests!(Uml);
    let world = World::new();
    let script = r#"await() { until [ -e "$1" ]; do sleep 0.1; done; }
        echo own >>"own.$DVS_RANK"
        if [ "$DVS_RANK" = 0 ]; then
            echo first >>log; exec 3>>new; mv new rotated; echo rotated >&3
            sleep 1; touch claimed; await refused; exit
        fi
        await claimed; echo never >>"$PWD/log"; echo never >>rotated; ln rotated alias; echo never >>alias
        perl -e 'syscall(206, 1, my $id = "\0" x 8); exit($!{ENOSYS} ? 0 : 1)' && echo 'no aio' >&2
        touch refused
        until echo second >>log; do :; done 2>/dev/null"#;
    let ran =
        world.run(&["--vos", "uml", "--nodes", "2", "--instances", "2", "--", "sh", "-c", script]);
    let messages =
        ["log: another uml instance appends", "rotated: another", "alias: another", "no aio"];
    assert!(ran.code == 0 && messages.iter().all(|it| ran.err.contains(it)), "{ran:?}");
    let found = ["log", "own.0", "own.1", "rotated"]
        .map(|it| fs::read_to_string(world.work().join(it)).unwrap());
    assert_eq!(found, ["first\nsecond\n", "own\n", "own\n", "rotated\n"]);
    world.nothing_left();
}

#[test]
fn a_terminal_gets_a_shell_with_job_control() {
    needs_guests!(Uml);
    let world = World::new();
    let (ours, theirs) = terminal::open_pair(terminal::PTMX.as_ref()).unwrap();
    terminal::set_window_size(&ours, WindowSize { rows: 33, columns: 111, width: 0, height: 0 })
        .unwrap();
    let copy = || theirs.try_clone().unwrap();
    let child = world
        .dvs(&["run", "--vos", "uml", "-it"])
        .stdin(copy())
        .stdout(copy())
        .stderr(copy())
        .spawn()
        .unwrap();
    let mut ours = File::from(ours);
    ours.write_all(b"sh -c 'stty size; exec sleep 600'\n").unwrap();
    read_until(&mut ours, "33 111");
    ours.write_all(b"\x1a").unwrap();
    read_until(&mut ours, "Stopped");
    ours.write_all(b"exec sh -c 'exit 7'\n").unwrap();
    assert_eq!(wait(child).code, 7);
    world.nothing_left();
}

#[test]
fn a_guest_on_another_node_serves_and_calls_its_neighbours() {
    needs_python!();
    needs_guests!(Uml);
    let cluster = Cluster::new("2");
    write(&cluster.0, "echo.py", include_str!("echo.py"));
    cluster.good(&["network", "create", "lan"]);
    let start = |name, options: &[&str], words: &[&str]| {
        let common = ["run", "-d", "--name", name, "--network", "lan", "-p", "127.0.0.1::7"];
        cluster.good(&[&common[..], options, &["--", "python3", "-u", "echo.py"], words].concat());
        eventually("it answers", || {
            exchange(&cluster, name, b"ping").is_ok_and(|answer| answer == b"ping")
        });
    };
    start("peer", &[], &[]);
    start("guest", &["--vos", "uml", "--place", "spread", "--disk", "data:8m"], &["peer"]);
    assert_eq!(cluster.good(&["logs", "guest"]), "peer: tcp udp refused\n");
    let mut places = nodes_of(&cluster, "guest", "/.dvs/kernel");
    places.dedup();
    assert_eq!(places, ["n2"]);
    assert!(exchange(&cluster, "guest", &pattern(4 << 20)).unwrap() == pattern(4 << 20));
    assert_eq!(
        cluster.good(&["exec", "peer", "--", "python3", "echo.py", "guest", "only"]),
        "guest: tcp udp refused\n"
    );

    cluster.complains(&["exec", "guest", "--", "true"], &["dvs exec", "dvs attach"]);
    cluster.complains(
        &["run", "--vos", "uml", "--disk", "data:8m", "--", "true"],
        &["data is in use"],
    );
    cluster.good(&["stop", "guest"]);
    assert_eq!(cluster.inspect("guest")["exit_code"], 42, "the command handles SIGTERM");
    cluster.complains(
        &["run", "--vos", "uml", "--disk", "data:4m", "--", "true"],
        &["data", "cannot shrink"],
    );
    cluster.good(&["rm", "-f", "guest", "peer"]);
    cluster.good(&["volume", "rm", "data"]);
    cluster.good(&["network", "rm", "lan"]);
    cluster.end();
}

#[test]
fn a_link_that_replaces_the_kernel_is_not_followed_at_a_restart() {
    needs_containers!();
    let cluster = Cluster::new("1");
    let kernel = cluster.0.work().join("kernel");
    fs::copy("/bin/true", &kernel).unwrap();
    cluster
        .good(&["run", "-d", "--name", "it", "--vos", "uml", "--kernel", "kernel", "--", "true"]);
    cluster.0.output(&["wait", "it"]);
    fs::remove_file(&kernel).unwrap();
    std::os::unix::fs::symlink("/bin/false", &kernel).unwrap();
    cluster.complains(&["start", "it"], &["symbolic link"]);
    cluster.good(&["rm", "it"]);
    cluster.end();
}

#[test]
fn every_failure_is_one_line() {
    needs_guests!(Uml);
    let world = World::new();
    let run = |options: &[&str], script| {
        world.run(&[&["--vos", "uml"], options, &["--", "sh", "-c", script]].concat())
    };
    run(&["--kernel", "/bin/true"], "").complains(125, &["did not boot", "User-Mode Linux kernel"]);
    run(&[], "echo c >/proc/sysrq-trigger").complains(125, &["panicked", "sysrq"]);
    if dvs_sys::process::effective_ids().0 == 0 {
        run(&["-m", "64m"], "exec tail /dev/zero").complains(137, &["out of memory", "--memory"]);
        let unkillable = "echo -1000 >/proc/self/oom_score_adj; exec tail /dev/zero";
        run(&["-m", "64m"], unkillable).complains(137, &["out of memory", "kernel stopped"]);
    }
    world.nothing_left();
}

mod claims {
    use super::*;

    #[test]
    fn a_command_has_real_root_and_its_own_streams_and_status() {
        needs_guests!(Uml);
        let world = World::new();
        write(&world, "input", pattern(2 << 20));
        let script = r#"mount -t tmpfs none /mnt && /sbin/modprobe dummy && cat >/mnt/copy && cp /mnt/copy output &&
        yes | head -n 1 >/dev/stderr && echo "$A $(grep -c ^dummy /proc/modules) $(grep -c hostfs /proc/mounts)"; exit 3"#;
        let mut command =
            world.dvs(&["run", "--vos", "uml", "-e", "A=a b", "--", "sh", "-c", script]);
        command.stdin(File::open(world.work().join("input")).unwrap());
        let ran = finish(command);
        assert_eq!((ran.code, &*ran.out, &*ran.err), (3, "a b 1 2\n", "y\n"));
        assert!(fs::read(world.work().join("output")).unwrap() == pattern(2 << 20));
        world.nothing_left();
    }
}
