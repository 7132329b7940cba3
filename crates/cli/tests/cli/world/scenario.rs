//! Tests that are shell scripts, run by `tests/images/run`.

use super::World;
use std::fs::{self, File};
use std::process::{Command, Stdio};

/// Runs the scenario that the arguments of `tests/images/run` name.
pub fn scenario(words: &[&str]) {
    scenario_with(words, &[]);
}

/// Like [`scenario`], with variables of `tests/images/run`.
pub fn scenario_with(words: &[&str], variables: &[(&str, &str)]) {
    needs_python!();
    let world = World::new();
    // A pipe would stay open as long as any process that a failed scenario has left.
    let path = world.work().join("output");
    let log = File::create(&path).unwrap();
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/images/run"));
    command.args(words).env("DVS_BIN", env!("CARGO_BIN_EXE_dvs")).stdin(Stdio::null());
    command.envs(variables.iter().copied());
    let status = command.stdout(log.try_clone().unwrap()).stderr(log).status().unwrap();
    let output = fs::read_to_string(path).unwrap();
    if output.starts_with("SKIPPED") {
        return print!("{output}");
    }
    assert!(status.success() && output.lines().any(|line| line == "passed"), "{output}");
    world.nothing_left();
}
