//! The example, as its own text says to run it, on two nodes.

use crate::common::Cluster;
use std::path::PathBuf;

/// `cargo test` builds the examples next to the tests; with `--test dvk` they must be there.
fn counter() -> PathBuf {
    let mut path: PathBuf = std::env::current_exe().unwrap();
    path.pop();
    path.pop();
    path.push("examples/counter");
    assert!(path.exists(), "{} is missing; cargo build --examples makes it", path.display());
    path
}

#[test]
fn two_clients_on_two_nodes_share_a_counter() {
    crate::common::share_a_counter(&Cluster::new(2), &counter());
}
