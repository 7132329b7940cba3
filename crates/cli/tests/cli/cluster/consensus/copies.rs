//! The cluster's record of replicated copies.

use crate::cluster::hosts::needs_hosts;
use crate::world::net::{self, Net};
use crate::world::{World, eventually};
use dvs_api::client::Client;
use dvs_api::replication::{Catalog, Placement, ReplicationRequest, Update};

/// Three voters, and the volume `data` with a copy on each.
fn cluster_with_volume(world: &World) -> Net<'_> {
    let net = Net::new(world, 3);
    net.cluster();
    net.await_voters(&[1, 2, 3]);
    net.ok(1, "volume create --copies 3 data");
    net
}

/// A host that has lost its copy can accept the new stream before its release of the old copy is committed.
#[test]
fn a_copy_that_is_released_under_its_stream_is_registered_again() {
    needs_hosts!();
    let world = World::new();
    let net = cluster_with_volume(&world);
    net.ok(1, "run -d --name user --nodes 1 --stop-timeout 0 -v data:/data -- sleep 1000");
    let backup = Client::connect(&net.run_folder(2).join("nodes/n2")).unwrap();
    let volume = || {
        let catalog: Catalog = backup.replication(ReplicationRequest::Catalog).unwrap();
        catalog.placements.into_values().next().unwrap()
    };
    eventually("all copies are in sync", || volume().in_sync.len() == 3);
    let released: Placement =
        backup.replication(ReplicationRequest::Update(volume().id, Update::Release)).unwrap();
    assert_eq!(released.in_sync.len(), 2);
    eventually("the copy counts again", || volume().in_sync.len() == 3);
    net.ok(1, "rm -f user");
    net.ok(1, "volume rm data");
    net.end();
}

#[test]
fn a_host_without_a_majority_shows_the_last_placements_that_it_knew() {
    needs_hosts!();
    let world = World::new();
    let net = cluster_with_volume(&world);
    net.ok(2, "run --nodes 1 -w /tmp -v data:/data -- true");
    let store = dvs_cluster::membership::store::Store::below(&net.state_folder(3));
    eventually("the new home is stored", || store.catalog().existing().any(|it| it.home == 2));
    (1..=3).for_each(|host| net.crash(host));
    net.ok(3, "node start");
    let listing = net.run(3, "copies ls --json");
    assert!(listing.err.contains("last known state"), "{listing:?}");
    assert_eq!(serde_json::from_str::<serde_json::Value>(&listing.out).unwrap()[0]["home"], "n2");
    for host in [1, 2] {
        net.ok(host, "node start");
    }
    net.await_voters(&[1, 2, 3]);
    net.ok(2, "volume rm data");
    net.end();
}
