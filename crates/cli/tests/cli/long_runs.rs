//! What a container gives back while it runs: nothing may pile up until its end.

use crate::world::World;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

/// Runs a script on three nodes, and then `check` while the container is still there.
fn after(world: &World, script: &str, check: impl FnOnce()) {
    let script = format!("set -e; {script}\necho done; read || true");
    let mut command =
        world.dvs(&["run", "-i", "--nodes", "3", "--place", "spread", "--", "bash", "-c", &script]);
    let mut running = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    crate::world::read_until(running.stdout.as_mut().unwrap(), "done\n");
    check();
    drop(running.stdin.take());
    crate::world::wait(running).good();
    world.nothing_left();
}

/// What was removed from the shared folder, and is still open in some process.
fn orphans(world: &World) -> Vec<PathBuf> {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let descriptors = processes.filter_map(|it| fs::read_dir(it.path().join("fd")).ok()).flatten();
    let targets = descriptors.filter_map(|it| fs::read_link(it.ok()?.path()).ok());
    let is_removed = |it: &PathBuf| it.to_string_lossy().ends_with(" (deleted)");
    targets.filter(|it| it.starts_with(world.work())).filter(is_removed).collect()
}

#[test]
fn what_one_node_removes_no_other_keeps() {
    needs_containers!();
    let world = World::new();
    let script = "exec 3>open; rm open
    mkdir held; : >held/f; { sleep 1.5; rm -r held 4<&-; sleep 0.3; } 4<held/f
    for i in {1..20}; do
        mkdir d$i; touch d$i/a; touch d$i/b; ls -l d$i d$i/absent &>/dev/null || true; rm -r d$i
        touch new$i; cat new$i; mv new$i taken$i; ln taken$i second$i; cat second$i; rm taken$i; rm second$i
        cp /bin/true next$i; ./next$i; mv next$i current
    done";
    after(&world, script, || {
        crate::world::eventually("only the open file is kept", || {
            let left = orphans(&world);
            !left.is_empty() && left.iter().all(|it| it.ends_with("open (deleted)"))
        });
    });
}

#[test]
fn a_new_directory_keeps_the_name_of_one_that_is_let_go() {
    needs_containers!();
    let script = r#"for job in {1..8}; do python3 -c 'import os, random, subprocess, time
remover = subprocess.Popen(["perl", "-nle", "$| = 1; print rmdir"], stdin=-1, stdout=-1, bufsize=0)
name = b"%d" % os.getpid()
for _ in range(50):
    os.mkdir(name); os.chdir(name); time.sleep(0.03); os.getcwd(); os.chdir("..")
    remover.stdin.write(name + b"\n"); remover.stdout.readline(); time.sleep(random.uniform(0.04, 0.1))
' & jobs+=" $!"; done; for job in $jobs; do wait $job; done"#;
    after(&World::new(), script, || ());
}

#[test]
fn the_host_can_run_a_file_that_was_made_without_a_name() {
    needs_containers!();
    let world = World::new();
    let script = r##"python3 -c 'import os
fd = os.open(".", os.O_TMPFILE | os.O_WRONLY, 0o755); os.write(fd, b"#!/bin/sh")
os.link(str(fd), "named", src_dir_fd=os.open("/proc/self/fd", 0))'"##;
    let runs = || std::process::Command::new(world.work().join("named")).status().is_ok();
    after(&world, script, || crate::world::eventually("nobody has it open for writing", runs));
}

/// This keeps a CPU busy for a third of its time limit.
mod alone {
    use super::*;

    #[test]
    fn removed_fifos_are_let_go_but_for_the_last_few() {
        needs_containers!();
        let world = World::new();
        let script =
            "for i in {1..300}; do mkfifo f$i; cat f$i & cp /dev/null f$i; wait; rm f$i; done";
        after(&world, script, || {
            crate::world::eventually("few are kept", || orphans(&world).len() < 150);
        });
    }
}
