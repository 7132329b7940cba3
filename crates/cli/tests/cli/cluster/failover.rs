//! Replication, fail-over and moves of a home. The scenarios are the scripts in `tests/failover`.

use crate::world::scenario::{scenario, scenario_with};

#[test]
fn the_doctor_names_what_a_cluster_lacks() {
    scenario(&["../failover/doctor"]);
}

#[test]
fn a_container_outlives_its_home() {
    scenario(&["../failover/containers"]);
}

#[test]
fn a_rootless_container_outlives_its_home() {
    scenario(&["../failover/containers", "rootless"]);
}

#[test]
fn many_hosts_suspend_their_idle_links() {
    scenario(&["../failover/many-hosts"]);
}

#[test]
fn two_homes_never_both_act() {
    scenario(&["../failover/fencing"]);
}

#[test]
fn volumes_are_rebuilt_and_repaired() {
    scenario(&["../failover/volumes"]);
}

#[test]
fn a_rootless_redis_outlives_the_drain_of_each_host() {
    scenario(&["../failover/moving", "rootless"]);
}

#[test]
fn connections_and_followers_go_with_a_home() {
    scenario(&["../failover/connections"]);
}

#[test]
fn connections_go_with_a_rootless_home() {
    scenario(&["../failover/connections", "rootless"]);
}

#[test]
fn pgbench_sees_no_error_while_three_hosts_are_switched_off() {
    scenario(&["../failover/maintenance"]);
}

#[test]
fn no_restored_or_damaged_copy_wins() {
    scenario(&["../failover/damage"]);
}

#[test]
fn two_rebooted_copies_lose_no_version() {
    scenario(&["../failover/two-copies"]);
}

#[test]
fn no_command_or_port_costs_the_last_copy() {
    scenario(&["../failover/retiring"]);
}

#[test]
fn a_failed_or_hung_disk_causes_a_failover() {
    scenario(&["../failover/hung-disk"]);
}

#[test]
fn mixed_faults_lose_no_acknowledged_write() {
    scenario(&["../failover/mixed"]);
}

#[test]
fn ext4_survives_on_a_replicated_disk() {
    scenario(&["../failover/disk"]);
}

#[test]
fn the_tour_runs() {
    scenario(&["../../examples/failover/tour"]);
}

#[test]
fn a_shutdown_drains_its_node_first() {
    scenario(&["../failover/shutdown"]);
}

mod claims {
    use super::*;

    #[test]
    fn the_tutorial_runs_as_written() {
        scenario(&["../failover/tutorial"]);
    }

    #[test]
    fn redis_outlives_the_drain_of_each_host() {
        scenario(&["../failover/moving"]);
    }

    #[test]
    fn postgres_loses_no_commit() {
        scenario(&["../failover/postgres"]);
    }
}

mod long {
    use super::*;

    #[test]
    fn an_interrupted_move_leaves_one_home() {
        scenario(&["../failover/interrupted"]);
    }

    #[test]
    fn computations_resume_from_periodic_checkpoints() {
        scenario(&["../failover/periodic"]);
    }

    #[test]
    fn postgres_loses_no_commit_in_thirty_losses() {
        scenario_with(&["../failover/postgres"], &[("DVS_TEST_FAULTS", "30")]);
    }

    #[test]
    fn fifty_hosts_suspend_their_idle_links() {
        scenario_with(&["../failover/many-hosts"], &[("DVS_TEST_HOSTS", "50")]);
    }

    ten_parts!(two_hundred_mixed_faults_lose_no_acknowledged_write, |part: u32| {
        let seed = (part + 1).to_string();
        scenario_with(&["../failover/mixed"], &[("DVS_SEED", &seed), ("DVS_TEST_FAULTS", "20")]);
    });
}
