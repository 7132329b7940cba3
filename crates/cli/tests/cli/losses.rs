//! No default loses data, leaks it or misroutes a request. The scenarios are the scripts in `tests/losses`.

use crate::world::scenario::scenario;

#[test]
fn output_is_kept_and_gaps_are_reported() {
    scenario(&["../losses/logs"]);
}

#[test]
fn commands_are_stored_in_the_folder_of_one_machine() {
    scenario(&["../losses/state"]);
}

#[test]
fn two_machines_share_a_home_folder_without_rename_flags() {
    scenario(&["../losses/home", "rootless"]);
}

#[test]
fn nodes_share_settings_files_and_owners() {
    scenario(&["../losses/sharing"]);
}

mod cluster {
    use super::*;

    #[test]
    fn services_keep_their_volumes_logs_versions_and_names() {
        scenario(&["../losses/services"]);
    }

    #[test]
    fn dockers_clients_stay_on_their_host() {
        scenario(&["../losses/docker"]);
    }

    #[test]
    fn load_is_no_loss_and_a_lost_host_returns_its_logs() {
        scenario(&["../losses/hosts"]);
    }

    #[test]
    fn one_command_renews_all_expired_certificates() {
        scenario(&["../losses/certificates"]);
    }

    #[test]
    fn two_copies_that_differ_wait_for_a_choice() {
        scenario(&["../losses/conflict"]);
    }

    #[test]
    fn a_backup_with_a_write_back_error_is_made_again() {
        scenario(&["../losses/write-errors"]);
    }
}
