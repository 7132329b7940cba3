//! Rolling upgrades from the previous release. The scenarios are in `tests/upgrade`.

#[test]
fn the_previous_release_upgrades_host_by_host_under_load() {
    crate::images::scenario(&["../upgrade/rolling"]);
}

#[test]
fn the_previous_release_upgrades_under_its_running_shims() {
    crate::images::scenario(&["../upgrade/in-place"]);
}
