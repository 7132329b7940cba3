//! Daemons that are killed or replaced under running containers: the programs go on.

use crate::world::cluster::Cluster;
use crate::world::{WATCHER, eventually, kill_for_good, process_with, read_until, wait};
use dvs_sys::process;
use std::fs;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

impl Cluster {
    fn keep_until_up(&self, name: &str, script: &str) {
        self.good(&["run", "-d", "--name", name, "--", "sh", "-c", script]);
        eventually("it is up", || self.good(&["logs", name]).starts_with("up\n"));
    }
}

fn signal(child: &Child, signal: i32) {
    process::kill(child.id().cast_signed(), signal).unwrap();
}

/// Files of both kinds of folders made, changed and read back; programs run; every line numbered.
const WORK: &str = r#"
echo up
round() {
    mkdir $1 && echo $2 >$1/a && mv $1/a $1/b && [ "$(cat $1/b)" = $2 ] && ln $1/b $1/c &&
    echo more >>$1/c && [ "$(wc -l <$1/b)" = 2 ] && rm -r $1 && sh -c 'exit 3'
    [ $? = 3 ] || echo "wrong in $1, round $2"
}
i=0
while [ ! -e stop ]; do i=$((i+1)); round shared $i; round /var/tmp/own $i; echo $i; done
exit 7"#;

#[test]
fn what_a_killed_daemon_was_trying_costs_no_files() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    cluster.keep_until_up("own", "echo mine >>/var/tmp/file; echo up; exec sleep 1000");
    let kept = fs::read_dir(cluster.0.state_folder().join("kept/n1")).unwrap().next();
    // What the look for a file system's abilities makes, and removes if it comes to its end.
    let left = kept.unwrap().unwrap().path().join("files").join("work").join("try-file");
    let written = || cluster.good(&["exec", "own", "cat", "/var/tmp/file"]);
    fs::write(&left, "").unwrap();
    cluster.0.kill_daemon();
    assert_eq!(written(), "mine\n");
    cluster.good(&["kill", "own"]);
    fs::write(&left, "").unwrap();
    cluster.good(&["start", "own"]);
    eventually("it has written again", || written() == "mine\nmine\n");
    cluster.good(&["rm", "-f", "own"]);
    cluster.end();
}

#[test]
fn programs_that_watch_files_hear_of_the_host_from_the_next_daemon_too() {
    needs_containers!();
    if let Err(error) = dvs_sys::fanotify::Fanotify::new() {
        return println!("SKIPPED: {error}");
    }
    let cluster = Cluster::with_file_server("1");
    fs::write(cluster.0.work().join("watcher.py"), WATCHER).unwrap();
    cluster.good(&["run", "-d", "--name", "watcher", "--", "python3", "watcher.py"]);
    let told = |what: &str| eventually(what, || cluster.good(&["logs", "watcher"]).ends_with(what));
    told("watching\n");
    fs::write(cluster.0.work().join("first"), "").unwrap();
    told("0x8 first\n");
    cluster.0.kill_daemon();
    cluster.good(&["exec", "watcher", "--", "true"]);
    fs::write(cluster.0.work().join("second"), "").unwrap();
    told("0x8 second\n");
    fs::remove_file(cluster.0.work().join("first")).unwrap();
    assert_eq!(cluster.good(&["wait", "watcher"]), "0\n");
    cluster.good(&["rm", "watcher"]);
    cluster.end();
}

#[test]
fn a_node_is_restarted_under_its_containers() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    let script = "exec 3>gone 4<gone; rm gone; echo kept >&3; echo up\n\
                  trap 'cat <&4; exit 4' TERM; while :; do sleep 0.02; done";
    cluster.keep_until_up("open", script);
    cluster.good(&["run", "-d", "--name", "again", "--restart", "always", "--", "sleep", "1000"]);
    let before = (cluster.0.daemon().unwrap(), cluster.inspect("open"));
    assert!(cluster.good(&["node", "restart", "n1"]).contains("n1"));
    assert_ne!(cluster.0.daemon().unwrap(), before.0);
    let after = cluster.inspect("open");
    for same in ["state", "started", "pid", "hostname"] {
        assert_eq!(after[same], before.1[same], "{same}");
    }
    // What ends while nobody looks, and a policy's start after that.
    cluster.good(&["exec", "again", "--", "sh", "-c", "kill 1; kill -9 1 2>/dev/null; true"]);
    cluster.good(&["kill", "again"]);
    cluster.good(&["start", "again"]);
    cluster.0.kill_daemon();
    assert_eq!(cluster.inspect("again")["state"], "running");
    cluster.good(&["stop", "open"]);
    assert_eq!(cluster.inspect("open")["exit_code"], 4);
    assert_eq!(cluster.good(&["logs", "open"]), "up\nkept\n");
    cluster.0.output(&["node", "restart", "n7"]).complains(125, &["n7", "dvs node ls"]);
    cluster.good(&["rm", "-f", "open", "again"]);
    cluster.end();
}

#[test]
fn events_and_stats_go_on_with_the_next_daemon() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    cluster.keep_until_up("first", "echo up; exec sleep 1000");
    let mut events = cluster.begin(&["events", "--since", "1h", "-f", "type=container"]);
    let mut stats = cluster.begin(&["stats", "--json"]);
    let mut told = read_until(events.stdout.as_mut().unwrap(), "start first");
    read_until(stats.stdout.as_mut().unwrap(), "first");
    cluster.good(&["node", "restart", "n1"]);
    cluster.keep_until_up("second", "echo up; exec sleep 1000");
    told += &read_until(events.stdout.as_mut().unwrap(), "start second");
    read_until(stats.stdout.as_mut().unwrap(), "second");
    for once in ["create first", "create second"] {
        assert_eq!(told.matches(once).count(), 1, "{told}");
    }
    for mut child in [events, stats] {
        child.kill().unwrap();
        assert_eq!(wait(child).err, "");
    }
    cluster.good(&["rm", "-f", "first", "second"]);
    cluster.end();
}

#[test]
fn a_change_that_its_daemon_died_over_is_asked_for_once() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    let script = "trap 'echo asked >>asked' TERM; echo up; while :; do sleep 0.02; done";
    cluster.keep_until_up("stays", script);
    let mut command = cluster.0.dvs(&["stop", "--time", "50", "stays"]);
    let stop = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let asked = || fs::read_to_string(cluster.0.work().join("asked")).unwrap_or_default();
    eventually("it is asked to end", || asked() == "asked\n");
    cluster.0.kill_daemon();
    wait(stop).complains(125, &["stays", "outcome is unknown", "dvs ls -a"]);
    assert_eq!(cluster.inspect("stays")["state"], "running");
    assert_eq!(asked(), "asked\n");
    cluster.good(&["rm", "-f", "stays"]);
    cluster.end();
}

#[test]
fn programs_of_exec_go_on_with_their_commands() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    cluster.keep_until_up("stays", "echo up; exec sleep 1000");
    let mut copies = cluster.begin(&["exec", "-i", "stays", "--", "sh", "-c", "cat; exit 5"]);
    let (mut input, mut copied) = (copies.stdin.take().unwrap(), copies.stdout.take().unwrap());
    let script = "for name in USR1 USR2 HUP; do trap \"echo $name\" $name; done; trap 'exit 6' TERM\n\
                  echo ready; while :; do sleep 0.02; done";
    let mut hears = cluster.begin(&["exec", "stays", "--", "sh", "-c", script]);
    let mut heard = hears.stdout.take().unwrap();
    input.write_all(b"one\n").unwrap();
    assert_eq!(read_until(&mut copied, "\n"), "one\n");
    read_until(&mut heard, "ready");
    signal(&hears, libc::SIGUSR1);
    read_until(&mut heard, "USR1");
    process::kill(cluster.0.daemon().unwrap(), libc::SIGKILL).unwrap();
    // Mostly there is no daemon yet.
    signal(&hears, libc::SIGUSR2);
    input.write_all(b"two\n").unwrap();
    read_until(&mut heard, "USR2");
    assert_eq!(read_until(&mut copied, "\n"), "two\n");
    signal(&hears, libc::SIGHUP);
    read_until(&mut heard, "HUP");
    cluster.good(&["node", "restart", "n1"]);
    signal(&hears, libc::SIGTERM);
    assert_eq!(wait(hears).code, 6);
    drop(input);
    assert_eq!(wait(copies).code, 5);
    cluster.good(&["rm", "-f", "stays"]);
    cluster.end();
}

#[test]
fn a_program_that_its_daemon_died_over_runs_once() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    cluster.keep_until_up("stays", "echo up; exec sleep 1000");
    for round in 0..4 {
        let daemon = cluster.0.daemon().unwrap();
        let file = |number: i32| cluster.0.work().join(format!("ran.{round}.{number}"));
        let begin = |number: i32| {
            let script = format!("echo ran >>{}; exit {number}", file(number).display());
            cluster.begin(&["exec", "stays", "--", "sh", "-c", &script])
        };
        // Each is somewhere else on its way when the daemon dies.
        let commands: Vec<Child> = (0..8).map(begin).collect();
        std::thread::sleep(Duration::from_millis(round * 5));
        process::kill(daemon, libc::SIGKILL).unwrap();
        for (number, command) in (0..).zip(commands) {
            let ran = wait(command);
            assert_eq!((ran.code, ran.err.as_str()), (number, ""), "round {round}");
            let times = fs::read_to_string(file(number)).unwrap();
            assert_eq!(times, "ran\n", "program {number} of round {round}");
        }
    }
    cluster.good(&["rm", "-f", "stays"]);
    cluster.end();
}

#[test]
fn a_terminal_of_exec_stays_when_the_daemon_is_killed() {
    needs_containers!();
    use dvs_sys::terminal::{self, WindowSize};
    let cluster = Cluster::with_file_server("1");
    cluster.keep_until_up("stays", "echo up; exec sleep 1000");
    let (ours, theirs) = terminal::open_pair(Path::new(terminal::PTMX)).unwrap();
    let before = terminal::attributes(theirs.as_fd()).unwrap();
    let mut command = cluster.0.dvs(&["exec", "-it", "stays", "--", "sh"]);
    let copy = || Stdio::from(theirs.try_clone().unwrap());
    let shell = command.stdin(copy()).stdout(copy()).stderr(copy()).spawn().unwrap();
    let mut typing = fs::File::from(ours);
    eventually("the terminal is raw", || terminal::attributes(theirs.as_fd()).unwrap() != before);
    typing.write_all(b"x=kept; echo $x he''re\n").unwrap();
    read_until(&mut typing, "kept here");
    cluster.0.kill_daemon();
    let size = WindowSize { rows: 33, columns: 99, width: 0, height: 0 };
    terminal::set_window_size(typing.as_fd(), size).unwrap();
    signal(&shell, libc::SIGWINCH);
    typing
        .write_all(b"until stty size | grep '33 99'; do sleep 0.02; done; echo $x si''ze\n")
        .unwrap();
    read_until(&mut typing, "kept size");
    typing.write_all(b"sleep 1000\n").unwrap();
    cluster.0.kill_daemon();
    typing.write_all(b"\x03").unwrap();
    typing.write_all(b"exit 7\n").unwrap();
    assert_eq!(wait(shell).code, 7);
    assert_eq!(terminal::attributes(theirs.as_fd()).unwrap(), before, "put back");
    cluster.good(&["rm", "-f", "stays"]);
    cluster.end();
}

#[test]
fn attach_goes_on_with_the_next_daemon() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    let script = "echo up; while read line; do echo \"got $line\"; [ $line = 9 ] && exit 4; done";
    cluster.good(&["run", "-di", "--name", "reads", "--", "sh", "-c", script]);
    eventually("it is up", || cluster.good(&["logs", "reads"]) == "up\n");
    let mut attached = cluster.begin(&["attach", "reads"]);
    let (mut input, mut output) = (attached.stdin.take().unwrap(), attached.stdout.take().unwrap());
    for number in 1..9 {
        writeln!(input, "{number}").unwrap();
        assert_eq!(read_until(&mut output, "\n"), format!("got {number}\n"));
        if number % 2 == 0 {
            process::kill(cluster.0.daemon().unwrap(), libc::SIGKILL).unwrap();
        }
    }
    writeln!(input, "9").unwrap();
    let mut rest = String::new();
    output.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "got 9\n");
    assert_eq!(wait(attached).code, 4);
    cluster.good(&["rm", "reads"]);
    cluster.end();
}

#[test]
fn files_are_copied_though_the_daemon_is_killed() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    cluster.keep_until_up("stays", "echo up; exec sleep 1000");
    let text: Vec<u8> = (0..400_000).flat_map(|n: u32| format!("{n}\n").into_bytes()).collect();
    let work = cluster.0.work();
    fs::write(work.join("numbers"), &text).unwrap();
    let mut tar = std::process::Command::new("tar");
    tar.args(["-c", "-f", "-", "numbers"]).current_dir(&work);
    let archive = tar.output().unwrap().stdout;
    let (first, second) = archive.split_at(archive.len() / 2);
    let mut copy = cluster.begin(&["cp", "-", "stays:/var/tmp"]);
    let mut input = copy.stdin.take().unwrap();
    input.write_all(first).unwrap();
    cluster.0.kill_daemon();
    input.write_all(second).unwrap();
    drop(input);
    wait(copy).good();
    let mut copy = cluster.begin(&["cp", "stays:/var/tmp/numbers", "-"]);
    let mut output = copy.stdout.take().unwrap();
    let mut back = vec![0; 512];
    output.read_exact(&mut back).unwrap();
    cluster.0.kill_daemon();
    output.read_to_end(&mut back).unwrap();
    wait(copy).good();
    // Behind the header.
    assert!(back[512..].starts_with(&text), "{} bytes", back.len());
    cluster.good(&["rm", "-f", "stays"]);
    cluster.end();
}

#[test]
fn what_ends_while_there_is_no_daemon_is_heard_of() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    // Told from all other programs of this machine.
    let seconds = |number: u32| format!("{}{number}", std::process::id());
    let sleep = |number| format!("echo up; exec sleep {}", seconds(number));
    cluster.keep_until_up("ends", &sleep(1));
    cluster.keep_until_up("stays", &sleep(2));
    let begin = |name: &str, number| {
        let mut command = cluster.begin(&["exec", name, "--", "sh", "-c", &sleep(number)]);
        read_until(command.stdout.as_mut().unwrap(), "up");
        command
    };
    let (follows, mut leaves) = (begin("ends", 3), begin("stays", 4));
    // Without a daemon no program can be executed.
    for number in 1..=4 {
        eventually("it sleeps", || process_with(&seconds(number)).is_some());
    }
    kill_for_good(cluster.0.daemon().unwrap());
    signal(&leaves, libc::SIGKILL);
    // Not for its output, which the program still has.
    leaves.wait().unwrap();
    process::kill(process_with(&seconds(1)).unwrap(), libc::SIGKILL).unwrap();
    assert!(process_with(&seconds(4)).is_some());
    cluster.good(&["node", "start"]);
    // With its container.
    assert_eq!(wait(follows).code, 137);
    eventually("a program ends that nobody follows", || process_with(&seconds(4)).is_none());
    assert_eq!(cluster.inspect("stays")["state"], "running");
    cluster.good(&["rm", "-f", "ends", "stays"]);
    cluster.end();
}

#[test]
fn listings_and_files_without_names_outlast_their_daemon() {
    needs_containers!();
    let cluster = Cluster::with_file_server("1");
    cluster.keep_until_up("it", "echo up; exec sleep 1000");
    let mut holder = cluster.begin(&["exec", "-i", "it", "python3", "-c", include_str!("held.py")]);
    read_until(holder.stdout.as_mut().unwrap(), "held\n");
    cluster.0.kill_daemon();
    holder.stdin.take().unwrap().write_all(b"\n").unwrap();
    wait(holder).good();
    cluster.good(&["rm", "-f", "it"]);
    cluster.end();
}

mod smoke {
    use super::*;

    #[test]
    fn programs_go_on_when_their_daemon_is_killed() {
        needs_containers!();
        let cluster = Cluster::with_file_server("1");
        cluster.keep_until_up("work", WORK);
        // Commands that wait for it go on, too.
        let [follow, await_end] = [&["logs", "-f", "work"][..], &["wait", "work"]].map(|words| {
            let mut command = cluster.0.dvs(words);
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
        });
        for pause in [0, 7, 40, 90] {
            std::thread::sleep(Duration::from_millis(pause));
            cluster.0.kill_daemon();
            assert_eq!(cluster.good(&["exec", "work", "--", "echo", "here"]), "here\n");
        }
        assert_eq!(cluster.inspect("work")["restarts"], 0);
        fs::write(cluster.0.work().join("stop"), "").unwrap();
        assert_eq!(cluster.good(&["wait", "work"]), "7\n");
        let output = cluster.good(&["logs", "work"]);
        let lines: Vec<&str> = output.lines().skip(1).collect();
        let wanted: Vec<String> = (1..=lines.len()).map(|number| number.to_string()).collect();
        assert_eq!(lines, wanted, "nothing is wrong, lost or doubled");
        assert_eq!(wait(await_end).good(), "7\n");
        assert_eq!(wait(follow).good(), output);
        cluster.good(&["rm", "work"]);
        cluster.end();
    }
}
