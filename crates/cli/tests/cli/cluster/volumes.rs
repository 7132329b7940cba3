//! The users, backups and restores of volumes. The scenarios are scripts in `tests/failover`.

use crate::world::scenario::scenario;

#[test]
fn what_the_cluster_uses_is_not_removed() {
    scenario(&["../failover/users"]);
}

#[test]
fn a_backup_keeps_everything_as_of_one_instant() {
    scenario(&["../failover/backup"]);
}

#[test]
fn a_rootless_backup_keeps_everything_as_of_one_instant() {
    scenario(&["../failover/backup", "rootless"]);
}

#[test]
fn postgres_restores_from_a_backup_under_pgbench() {
    scenario(&["../failover/backup-postgres"]);
}
