//! Compatibility levels. `DVS_TEST_LEVEL` makes this binary act as an older one.

use crate::cluster::hosts::needs_hosts;
use crate::world::net::{self, Net};
use crate::world::{Ran, World, eventually, finish};
use dvs_api::level::Level;
use serde_json::Value;

impl Net<'_> {
    fn run_outdated(&self, host: u16, line: &str) -> Ran {
        let mut command = self.dvs(host, &line.split(' ').collect::<Vec<_>>());
        command.env("DVS_TEST_LEVEL", "1");
        finish(command)
    }

    fn await_levels(&self, host: u16, cluster: u8, hosts: &[u8]) {
        self.status_when(host, |status| {
            let levels = status["hosts"].as_array().unwrap().iter().map(|it| it["level"].clone());
            status["level"] == cluster && levels.collect::<Value>() == Value::from(hosts)
        });
    }
}

#[test]
fn the_level_rises_with_the_last_host_and_refusals_name_the_hosts_to_upgrade() {
    needs_hosts!();
    let (world, latest) = (World::new(), Level::supported().0);
    let net = Net::new(&world, 4);
    let backup = world.state_folder().with_file_name("latest.backup");
    let backup = backup.to_str().unwrap();
    net.ok(4, "node start --listen 10.77.0.4");
    net.await_levels(4, latest, &[latest]);
    net.ok(4, "kv put colour blue");
    net.ok(4, &format!("cluster backup {backup}"));
    net.ok(4, "node stop --all");
    net.ok(4, "node leave --force");

    net.run_outdated(1, "node start --listen 10.77.0.1").good();
    let join = format!("node join --token {}", net.ok(1, "node token --uses 4"));
    net.run_outdated(2, &join).good();
    net.run_outdated(3, &join).good();
    net.await_voters(&[1, 2, 3]);
    net.ok(1, "node restart --all");
    net.await_levels(1, 1, &[latest, 1, 1]);
    let restore = format!("cluster restore {backup}");
    net.run(1, &restore).complains(125, &["needs level", "upgrade dvs on n2, n3"]);
    net.run_outdated(2, &restore).complains(125, &["newer dvs"]);

    net.ok(2, "node restart --all");
    net.ok(3, "node stop --all");
    let status = net.status_when(1, |status| status["hosts"][2]["state"] == "lost");
    assert_eq!(status["level"], 1, "a lost host may return with the old release");
    assert!(net.run(1, "cluster status").out.ends_with("upgraded and live: n3.\n"));
    net.ok(3, "node start");
    (1..=3).for_each(|host| net.await_levels(host, latest, &[latest; 3]));
    net.await_voters(&[1, 2, 3]);
    net.ok(1, &restore);
    assert_eq!(net.ok(2, "kv get colour"), "blue");

    let join = format!("node join --token {}", net.ok(1, "node token"));
    net.run_outdated(4, &join).complains(125, &["supports only level 1", "upgrade it first"]);
    net.ok(4, &join);

    // A downgraded host loses its lease, until it is upgraded again.
    net.run_outdated(3, "node restart --all");
    net.status_when(1, |status| {
        status["hosts"][2]["state"] == "lost"
            && status["warnings"].to_string().contains("upgrade dvs on n3")
    });
    let is_named = |line: &[&str]| net.output(1, line).err.contains("upgrade dvs on n3");
    eventually("the list of nodes warns", || is_named(&["node", "ls"]));
    net.ok(3, "node restart --all");
    net.status_when(1, |status| {
        status["hosts"][2]["state"] == "live" && status["warnings"][0].is_null()
    });

    // So does a majority, whose logs stay intact.
    net.ok(4, "node stop --all");
    net.ok(1, "node rm n4");
    net.await_voters(&[1, 2, 3]);
    net.ok(1, "kv put colour red");
    [2, 3].into_iter().for_each(|host| drop(net.run_outdated(host, "node restart --all")));
    eventually("the remedy is an upgrade", || {
        net.output(1, &["kv", "get", "colour"]).err.contains("upgrade dvs on n2, n3")
    });
    [2, 3].into_iter().for_each(|host| assert_eq!(net.run(host, "node restart --all").code, 0));
    net.await_voters(&[1, 2, 3]);
    assert_eq!(net.ok(2, "kv get colour"), "red");
    net.end();
}

#[test]
fn a_container_keeps_the_level_that_its_nodes_shared_at_its_start() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.run_outdated(1, "node start --listen 10.77.0.1").good();
    let join = format!("node join --token {}", net.ok(1, "node token --uses 2"));
    net.run_outdated(2, &join).good();
    net.run_outdated(3, &join).good();
    net.await_voters(&[1, 2, 3]);
    net.ok(1, "node restart --all");
    net.ok(2, "node restart --all");
    let await_links = |count| {
        eventually("the links are up", || {
            net.output(1, &["node", "ls"]).out.matches("staying").count() == count
        });
    };
    await_links(3);
    let mixed = net.run(1, "run -d --name mixed --nodes 2 -- sleep 600");
    assert!(mixed.code == 0 && mixed.err.contains("a host has an older dvs"), "{mixed:?}");
    net.ok(1, "update --nodes 3 mixed");
    net.ok(1, "rm -f mixed");

    // While n3 is down, the others have the latest level in common.
    net.ok(3, "node stop --all");
    await_links(2);
    net.ok(1, "run -d --name latest --nodes 2 -- sleep 600");
    net.run_outdated(3, "node start").good();
    await_links(3);
    // The next daemon learns the level from the container.
    net.ok(1, "node restart --all");
    await_links(3);
    net.run(1, "update --nodes 3 latest").complains(125, &["needs level", "upgrade dvs on n3"]);
    net.ok(3, "node restart --all");
    await_links(3);
    net.ok(1, "update --nodes 3 latest");
    net.ok(1, "rm -f latest");
    net.end();
}
