//! `--retry-lost`: a placed program starts again when its node is lost. The cases are in `jobs.py`.

use crate::world::{World, wait};
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

/// Runs a case, answers its requests, and returns its standard error.
fn run_case(name: &str, options: &[&str]) -> String {
    let world = World::new();
    std::fs::write(world.work().join("jobs.py"), include_str!("jobs.py")).unwrap();
    let program = ["--place", "spread", "-i", "--", "/usr/bin/python3", "jobs.py", name];
    let mut command = world.dvs(&[&["run"], options, &program].concat());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let (mut answers, requests) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let find = |command: &[&str], matches: &dyn Fn(&Value) -> bool| {
        let list = world.output(&[command, &["--json"]].concat()).json();
        list.as_array().unwrap().iter().find(|it| matches(it)).cloned().unwrap_or_default()
    };
    let mut last = String::new();
    for request in BufReader::new(requests).lines() {
        last = request.unwrap();
        match last.split_once(' ') {
            Some(("where", pid)) => {
                let pid: u64 = pid.parse().unwrap();
                let process = find(&["ps"], &|it| it["pid"] == pid);
                writeln!(answers, "{}", process["node"].as_str().unwrap_or_default()).unwrap();
            }
            Some(("lose", node)) => {
                assert_ne!(node, "n1", "the job was not placed");
                let daemon = find(&["node", "ls"], &|it| it["node"] == node)["pid"].as_i64();
                dvs_sys::process::kill(daemon.unwrap().try_into().unwrap(), libc::SIGKILL).unwrap();
                writeln!(answers).unwrap();
            }
            _ => {}
        }
    }
    let ran = wait(child);
    assert!(ran.code == 0 && last == "passed", "{ran:?}");
    world.nothing_left();
    ran.err
}

#[test]
fn a_program_starts_again_elsewhere_and_then_at_its_origin_with_the_same_state() {
    needs_containers!();
    let errors = run_case("unchanged", &["--nodes", "3", "--retry-lost", "2"]);
    assert_eq!(errors.matches("was lost: its programs start again").count(), 2, "{errors}");
}

#[test]
fn a_program_is_killed_after_its_last_retry() {
    needs_containers!();
    run_case("limited", &["--nodes", "3", "--retry-lost", "1"]);
}

#[test]
fn a_program_that_has_used_a_descriptor_or_got_a_signal_is_not_repeated() {
    needs_containers!();
    run_case("used", &["--nodes", "2", "--retry-lost", "1"]);
}

#[test]
fn programs_stay_where_placing_them_would_prevent_a_retry() {
    needs_containers!();
    run_case("nested", &["--nodes", "3", "--retry-lost", "1"]);
}

#[test]
fn a_program_whose_last_output_is_lost_ends_as_killed() {
    needs_containers!();
    let errors = run_case("truncated", &["--nodes", "2"]);
    assert!(errors.contains("node n2 was lost") && errors.contains("--retry-lost N"), "{errors}");
}

#[test]
fn the_example_runs() {
    needs_containers!();
    let world = World::new();
    let ran = crate::world::run_example("retry");
    let count = |text| ran.out.matches(text).count();
    assert!(ran.code == 0 && count("starts with pid") > 6 && count("is done") == 6, "{ran:?}");
    world.nothing_left();
}

mod cluster {
    #[test]
    fn make_and_xargs_outlive_an_unplugged_host() {
        crate::world::scenario::scenario(&["../failover/retry"]);
    }
}
