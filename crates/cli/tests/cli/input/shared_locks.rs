//! Locks in a folder that the host and several containers share. `shared_locks.sh` has the scenarios.

use super::User;

fn passes(scenario: &str) {
    needs_containers!();
    let user = User::new();
    user.write("../scenarios", include_str!("shared_locks.sh"));
    user.write("../locks.py", include_str!("shared_locks.py"));
    user.passes(scenario);
}

#[test]
fn locks_exclude_the_host_and_other_containers() {
    passes("exclusion");
}

#[test]
fn the_host_and_three_containers_lose_no_update() {
    passes("databases");
}

#[test]
fn a_mapped_database_has_one_user_at_a_time() {
    passes("mappings");
}

#[test]
fn every_lock_shows_the_hosts_stores_to_the_locked_file() {
    passes("stores");
}

#[test]
fn held_and_awaited_locks_survive_a_daemon_restart() {
    passes("takeover");
}
