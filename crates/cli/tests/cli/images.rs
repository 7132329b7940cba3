//! OCI images. The scenarios are the scripts in `tests/images`, which drive registries and other image tools.

use crate::world::World;
use std::fs::{self, File};
use std::process::{Command, Stdio};

pub(crate) fn scenario(words: &[&str]) {
    needs_python!();
    let world = World::new();
    // A pipe would stay open as long as any process that a failed scenario has left.
    let path = world.work().join("output");
    let log = File::create(&path).unwrap();
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/images/run"));
    command.args(words).env("DVS_BIN", env!("CARGO_BIN_EXE_dvs")).stdin(Stdio::null());
    let status = command.stdout(log.try_clone().unwrap()).stderr(log).status().unwrap();
    let output = fs::read_to_string(path).unwrap();
    if output.starts_with("SKIPPED") {
        return print!("{output}");
    }
    assert!(status.success() && output.lines().any(|line| line == "passed"), "{output}");
    world.nothing_left();
}

#[test]
fn images_pass_between_dvs_and_other_tools() {
    scenario(&["registries"]);
}

#[test]
fn credentials_reach_only_their_registry() {
    scenario(&["credentials"]);
}

#[test]
fn faults_leave_the_store_whole() {
    scenario(&["faults"]);
}

#[test]
fn containers_follow_their_image() {
    scenario(&["running"]);
}

#[test]
fn rootless_containers_follow_their_image() {
    scenario(&["running", "rootless"]);
}

#[test]
fn pid_1_behaves() {
    scenario(&["init"]);
}

#[test]
fn pid_1_behaves_rootless() {
    scenario(&["init", "rootless"]);
}

#[test]
fn nodes_share_pid_1() {
    scenario(&["init-nodes"]);
}

#[test]
fn nodes_share_pid_1_rootless() {
    scenario(&["init-nodes", "rootless"]);
}

#[test]
fn a_host_socket_is_mounted() {
    scenario(&["sockets"]);
}

#[test]
fn a_host_socket_is_mounted_rootless() {
    scenario(&["sockets", "rootless"]);
}

#[test]
fn dockerfiles_are_built() {
    scenario(&["building"]);
}

#[test]
fn dockerfiles_are_built_rootless() {
    scenario(&["building", "rootless"]);
}

#[test]
fn dockerfiles_give_the_images_of_buildkit() {
    scenario(&["buildkit"]);
}

#[test]
fn a_project_of_images_runs_on_three_hosts() {
    scenario(&["project"]);
}

#[test]
fn a_rootless_project_of_images_runs_on_three_hosts() {
    scenario(&["project", "rootless"]);
}
