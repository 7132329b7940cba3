//! Docker's own clients against `dvs system service`. The scenarios are the scripts in `tests/docker`.

use crate::images::scenario;

#[test]
fn the_docker_command_works() {
    scenario(&["../docker/cli"]);
}

#[test]
fn the_docker_command_works_without_root() {
    scenario(&["../docker/cli", "rootless"]);
}

#[test]
fn compose_traefik_testcontainers_and_devcontainers_work_as_root() {
    scenario(&["../docker/tools"]);
}

#[test]
fn compose_traefik_testcontainers_and_devcontainers_work_without_root() {
    scenario(&["../docker/tools", "rootless"]);
}

#[test]
fn labels_reach_nodes_copies_and_guests() {
    scenario(&["../docker/cluster"]);
}
