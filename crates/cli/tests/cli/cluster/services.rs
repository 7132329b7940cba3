//! Services on three hosts. The scenarios are the scripts in `tests/services`.

use crate::world::scenario::scenario;

#[test]
fn replicas_are_placed_balanced_and_replaced() {
    scenario(&["../services/commands"]);
}

#[test]
fn rootless_replicas_are_placed_balanced_and_replaced() {
    scenario(&["../services/commands", "rootless"]);
}

#[test]
fn no_request_fails_through_changes_and_losses() {
    scenario(&["../services/load"]);
}

mod claims {
    use super::*;

    #[test]
    fn replicas_follow_the_load_and_a_compose_file() {
        scenario(&["../services/scaling"]);
    }
}
