//! `dvs web`. The scenarios are the scripts in `tests/web`.

use crate::images::scenario;

#[test]
fn the_api_is_guarded_and_steers_the_nodes() {
    scenario(&["../web/api"]);
}

#[test]
fn schemathesis_finds_no_server_error() {
    scenario(&["../web/schema"]);
}

#[test]
fn the_page_shows_a_migration_and_a_failover() {
    scenario(&["../web/page"]);
}
