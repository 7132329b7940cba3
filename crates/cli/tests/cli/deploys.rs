//! Created containers, replacements, secrets and cluster-wide projects. The scenarios are the scripts in `tests/deploys`.

use crate::world::scenario::scenario;

#[test]
fn a_failed_or_interrupted_replacement_leaves_a_container_running() {
    scenario(&["../deploys/replace"]);
}

#[test]
fn secrets_are_files_in_memory_and_nowhere_else() {
    scenario(&["../deploys/secrets"]);
}

#[test]
fn rootless_secrets_have_their_owners() {
    scenario(&["../deploys/secrets", "rootless"]);
}

mod cluster {
    use super::*;

    #[test]
    fn a_project_is_the_same_from_every_host() {
        scenario(&["../deploys/hosts"]);
    }

    #[test]
    fn a_project_follows_a_container_that_moves() {
        scenario(&["../deploys/moves"]);
    }
}
