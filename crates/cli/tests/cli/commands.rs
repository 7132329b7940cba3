//! Help, mistakes, the doctor and nodes of one machine; `forms.rs` goes through all commands.

use crate::world::{World, finish};
use std::fs;
use std::process::Stdio;

#[test]
fn who_uses_up_the_memory_is_told() {
    let world = World::new();
    let hungry = "exec python3 -c 'x = \"x\" * (200 << 20)'";
    let ran = world.run(&["--memory", "50m", "--", "sh", "-c", hungry]);
    if ran.err.contains("--memory") && !ran.err.contains("used up") {
        println!("SKIPPED: no cgroup for memory: {}", ran.err);
        return;
    }
    ran.complains(137, &["used up its memory", "--memory"]);
    world.nothing_left();
}

#[test]
fn the_system_is_not_shared_by_accident() {
    let world = World::new();
    for folder in ["/", "/etc", "/proc"] {
        let mut command = world.dvs(&["run", "--", "true"]);
        command.current_dir(folder);
        finish(command).complains(125, &[folder, "-w", "-v"]);
    }
    world.nothing_left();
}

#[test]
fn folders_are_no_standard_input() {
    let world = World::new();
    let mut command = world.dvs(&["run", "--", "true"]);
    command.stdin(fs::File::open("/").unwrap());
    finish(command).complains(125, &["standard input is a folder"]);
    world.nothing_left();
}

#[test]
fn the_doctor_names_an_open_folder() {
    use std::os::unix::fs::PermissionsExt;
    let world = World::new();
    fs::create_dir(world.run_folder()).unwrap();
    fs::set_permissions(world.run_folder(), fs::Permissions::from_mode(0o755)).unwrap();
    world.run(&["--", "true"]).complains(125, &["chmod 700"]);
    let report = world.output(&["doctor"]);
    assert_eq!(report.code, 1);
    assert!(report.out.contains("chmod 700"), "{report:?}");
}

#[test]
fn nodes_start_and_stop() {
    needs_containers!();
    let world = World::new();
    let started = world.output(&["node", "start", "--count", "2", "--json"]).json();
    let names: Vec<&str> =
        started.as_array().unwrap().iter().map(|node| node["node"].as_str().unwrap()).collect();
    assert_eq!(names, ["n1", "n2"]);
    assert_eq!(started[0]["links"], serde_json::json!([2]));
    world.output(&["node", "start", "--name", "n2"]).complains(125, &["n2", "dvs node stop n2"]);
    assert!(world.output(&["node", "start", "--name", "extra"]).good().contains("extra"));
    let listed = world.output(&["node", "ls", "--json"]).json();
    assert_eq!(listed.as_array().unwrap().len(), 3);
    assert_eq!(listed[2]["links"], serde_json::json!([1, 2]));
    assert_eq!(world.output(&["node", "stop", "n2"]).good(), "n2\n");
    let stopped = world.output(&["node", "stop", "--all", "--json"]).json();
    assert_eq!(stopped["stopped"], serde_json::json!(["n1", "extra"]));
    world.nothing_left();
}

#[test]
fn a_dead_daemon_is_forgotten() {
    needs_containers!();
    let world = World::new();
    let started = world.output(&["node", "start", "--json"]).json();
    let pid = i32::try_from(started[0]["pid"].as_i64().unwrap()).unwrap();
    crate::world::kill_for_good(pid);
    crate::world::eventually("the daemon is gone", || world.left_running().is_empty());
    assert_eq!(world.output(&["node", "ls", "--json"]).json(), serde_json::json!([]));
    // A killed daemon's name is free again.
    assert!(world.output(&["node", "start", "--name", "n1"]).good().contains("n1"));
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn a_daemon_logs_json_on_request() {
    needs_containers!();
    let world = World::new();
    let mut start = world.dvs(&["node", "start"]);
    start.env("DVS_LOG", "info").env("DVS_LOG_FORMAT", "json");
    finish(start).good();
    let log = fs::read_to_string(world.run_folder().join("nodes/n1/log")).unwrap();
    let line = log.lines().find(|line| line.contains("serves at")).expect(&log);
    let line: serde_json::Value = serde_json::from_str(line).unwrap();
    assert!(line["node"] == "n1" && line["level"] == "info" && line["time"].is_f64(), "{line}");
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn a_daemon_of_root_does_not_speak_with_another_user_who_reaches_its_socket() {
    needs_python!();
    if dvs_sys::process::effective_ids().0 != 0 {
        return println!("SKIPPED: needs root");
    }
    let world = World::new();
    world.output(&["node", "start"]).good();
    // The folder lets nobody through, so root finds the socket for the other one. Root itself is waited for.
    let program = "import glob, os, socket, sys\n\
        path = min(glob.glob(sys.argv[1] + '/**/control', recursive=True), key=len)\n\
        os.chmod(path, 0o777); place = os.open(path, os.O_PATH)\n\
        def connect(user):\n\
        \x20   os.seteuid(user); s = socket.socket(socket.AF_UNIX); s.connect(f'/proc/self/fd/{place}'); return s\n\
        own, other = connect(0), connect(1234)\n\
        other.settimeout(60); print(other.recv(1))\n\
        own.setblocking(False)\n\
        try: own.recv(1)\n\
        except BlockingIOError: print('open')";
    let mut command = std::process::Command::new("/usr/bin/python3");
    command.args(["-c", program]).arg(world.run_folder());
    assert_eq!(finish(command).good(), "b''\nopen\n");
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn no_name_hides_a_process() {
    needs_containers!();
    let world = World::new();
    // Linux cuts names after 15 bytes, here in the middle of a letter.
    let script = "printf программа >/proc/self/comm; (echo ready; read -r line); true";
    let mut command = world.dvs(&["run", "-i", "--", "sh", "-c", script]);
    let mut running = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    crate::world::read_until(running.stdout.as_mut().unwrap(), "ready\n");
    assert_eq!(world.output(&["ps", "--json"]).json().as_array().unwrap().len(), 2);
    drop(running.stdin.take());
    crate::world::wait(running).good();
    world.nothing_left();
}

mod smoke {
    use super::*;

    #[test]
    fn help_and_version_and_completion() {
        let world = World::new();
        assert!(world.output(&["--help"]).good().contains("dvs run -- make -j4"));
        assert!(world.output(&["run", "--help"]).good().contains("Examples:"));
        assert!(world.output(&["version"]).good().starts_with("dvs 0."));
        let version = world.output(&["version", "--json"]).json();
        let (commit, levels) =
            (version["commit"].as_str().unwrap_or("unknown"), &version["levels"]);
        let details = format!("(commit {commit}, levels {} to {})\n", levels["min"], levels["max"]);
        assert!(world.output(&["version"]).good().ends_with(&details), "{details}");
        assert!(world.output(&["version", "--json"]).json()["version"].is_string());
        for shell in ["bash", "zsh", "fish"] {
            assert!(world.output(&["completion", shell]).good().contains("doctor"));
        }
        world.output(&["completion", "tcsh"]).complains(125, &["tcsh"]);
        world.nothing_left();
    }

    #[test]
    fn bad_words_are_one_line_and_125() {
        let world = World::new();
        world.output(&["frobnicate"]).complains(125, &["'frobnicate'", "dvs --help"]);
        world.run(&["--nodez", "3", "--", "true"]).complains(125, &["'--nodez'", "dvs run --help"]);
        world.run(&[]).complains(125, &["CMD"]);
        world.run(&["--nodes", "0", "--", "true"]).complains(125, &["--nodes"]);
        world.run(&["--name", "a/b", "--", "true"]).complains(125, &["'a/b'", "letters"]);
        world.run(&["--cpus", "x", "--", "true"]).complains(125, &["--cpus x"]);
        world.run(&["--memory", "1", "--", "true"]).complains(125, &["--memory 1"]);
        world
            .run(&["-v", "/no/such", "--", "true"])
            .complains(125, &["-v /no/such", "No such file"]);
        world.run(&["-e", "=x", "--", "true"]).complains(125, &["-e:"]);
        world.run(&["--env-file", "/no/file", "--", "true"]).complains(125, &["/no/file"]);
        world.run(&["--image", "/no/image", "--", "true"]).complains(125, &["--image /no/image"]);
        world.output(&["exec", "nobody", "--", "true"]).complains(125, &["nobody", "dvs ls"]);
        world.output(&["rm", "-f", "nobody"]).complains(125, &["nobody", "dvs ls"]);
        world.output(&["ps", "nobody"]).complains(125, &["nobody"]);
        world.output(&["node", "stop", "nobody"]).complains(125, &["nobody", "dvs node ls"]);
        world.nothing_left();
    }

    #[test]
    fn empty_lists() {
        let world = World::new();
        assert_eq!(world.output(&["node", "ls", "--json"]).json(), serde_json::json!([]));
        assert_eq!(world.output(&["ls", "--json"]).json(), serde_json::json!([]));
        assert_eq!(world.output(&["ps", "--json"]).json(), serde_json::json!([]));
        assert!(world.output(&["node", "ls"]).good().starts_with("NODE "));
        assert!(world.output(&["ls"]).good().starts_with("CONTAINER "));
        assert!(world.output(&["ps"]).good().starts_with("CONTAINER "));
        world.nothing_left();
    }

    #[test]
    fn the_doctor_tells() {
        let world = World::new();
        let report = world.output(&["doctor"]);
        let json = world.output(&["doctor", "--json"]);
        assert_eq!(report.code, json.code);
        let value: serde_json::Value = serde_json::from_str(&json.out).unwrap();
        assert_eq!(value["can_run"], report.code == 0);
        let findings = value["findings"].as_array().unwrap();
        assert!(findings.len() > 10);
        for finding in findings {
            assert!(report.out.contains(finding["sentence"].as_str().unwrap()));
        }
        world.nothing_left();
    }
}
