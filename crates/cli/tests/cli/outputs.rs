//! Where the command's own output goes: files of the host that programs open again, and what takes nothing.

use crate::world::cluster::Cluster;
use crate::world::{World, eventually, wait};
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

#[test]
fn a_file_of_the_host_is_opened_again_as_natively() {
    needs_containers!();
    let world = World::new();
    let path = world.work().with_file_name("output");
    let appenders = "for i in 1 2 3 4; do sh -c 'for i in $(seq 200); do echo line >>/dev/stdout; done' & done; wait";
    let reader =
        "for i in 1 2; do seq 3000; sh -c 'head -n1 /dev/fd/3 3>&1 >/dev/null'; done; echo end";
    let overwriter = "echo abc; sh -c 'printf X 1<>/dev/stdout'; echo end";
    for (script, append) in [(appenders, false), (reader, false), (overwriter, true)] {
        for program in [&["sh", "-c", script][..], &["sh", "-c", "sh -c \"$0\"; exit", script]] {
            let written = |command: &mut Command| {
                std::fs::write(&path, "").unwrap();
                std::fs::set_permissions(
                    &path,
                    std::os::unix::fs::PermissionsExt::from_mode(0o666),
                )
                .unwrap();
                let file =
                    File::options().read(true).write(true).append(append).open(&path).unwrap();
                wait(command.args(program).stdout(file).stderr(Stdio::piped()).spawn().unwrap())
                    .good();
                std::fs::read(&path).unwrap()
            };
            let ours = written(&mut world.dvs(&["run", "--nodes=3", "--place=spread", "--"]));
            assert!(ours == written(&mut Command::new("env")), "{program:?}");
        }
    }
    world.nothing_left();
}

fn full() -> File {
    File::options().write(true).open("/dev/full").unwrap()
}

#[test]
fn a_terminal_whose_output_cannot_be_written_hangs_up() {
    needs_containers!();
    let world = World::new();
    let run = |program, to: Stdio| {
        wait(
            world
                .dvs(&["run", "-t", "--", program])
                .stdout(to)
                .stderr(Stdio::piped())
                .spawn()
                .unwrap(),
        )
    };
    for program in ["pwd", "yes"] {
        run(program, full().into()).complains(125, &["cannot write the output", "space"]);
    }
    let (_, unread) = std::io::pipe().unwrap();
    assert_eq!(run("yes", unread.into()).code, 128 + libc::SIGHUP);
    world.nothing_left();
}

#[test]
fn logs_are_written_whole_or_fail() {
    needs_containers!();
    let cluster = Cluster::new("1");
    cluster.good(&["run", "-d", "--name=box", "--", "seq", "100000"]);
    cluster.good(&["wait", "box"]);
    let logs = |to: Stdio| {
        cluster.0.dvs(&["logs", "box"]).stdout(to).stderr(Stdio::piped()).spawn().unwrap()
    };
    wait(logs(full().into())).complains(125, &["cannot write the output", "space"]);
    let ((mut reader, writer), mut text) = (std::io::pipe().unwrap(), String::new());
    dvs_sys::descriptor::set_nonblocking(writer.as_fd(), true).unwrap();
    let child = logs(writer.try_clone().unwrap().into());
    let at_once = Some(std::time::Duration::ZERO);
    eventually("the pipe is full", move || {
        dvs_sys::poll::one(&writer, libc::POLLOUT, at_once) == Ok(0)
    });
    reader.read_to_string(&mut text).unwrap();
    assert_eq!((text.lines().count(), wait(child).code), (100_000, 0));
    cluster.good(&["rm", "box"]);
    cluster.end();
}
