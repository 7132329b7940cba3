//! Membership, the choice of voters, verdicts on silent hosts, and recovery.

use crate::cluster::hosts::{all_linked, daemon, needs_hosts};
use crate::world::net::{self, Net};
use crate::world::{World, eventually, finish, read_until, wait};
use serde_json::Value;
use std::fs;
use std::time::{Duration, Instant};

#[test]
fn the_cluster_outlives_its_first_node_and_replaces_voters() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 4);
    net.ok(1, "node start --listen 10.77.0.1");
    net.join(2, 1);
    net.await_voters(&[1]);
    net.join(3, 2);
    net.await_voters(&[1, 2, 3]);
    net.ok(1, "kv put colour blue");
    let table = net.ok(3, "node ls");
    assert_eq!(
        (table.matches("leader").count(), table.matches("voter").count()),
        (1, 2),
        "{table}"
    );

    net.crash(1);
    net.join(4, 3);
    net.await_voters(&[2, 3, 4]);
    net.ok(4, "node rm n1");
    net.ok(2, "node rotate");

    // The leader hands over when it is removed, also as the only voter.
    let mut left = vec![2, 3, 4];
    while left.len() > 1 {
        let leader = net.status_when(left[0], |_| true)["leader"].as_str().unwrap().to_owned();
        left.retain(|host| format!("n{host}") != leader);
        net.ok(left[0], &format!("node rm {leader}"));
    }
    net.await_voters(&left);
    assert_eq!(net.ok(left[0], "kv get colour"), "blue");
    net.ok(left[0], "node stop --all");
    net.run(left[0], "node leave").complains(125, &["only voter", "--force"]);
    assert_eq!(net.run(1, "node start").code, 0);
    net.end();
}

#[test]
fn six_hosts_have_five_voters_and_survive_two_losses() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 6);
    net.cluster_with_default_lease();
    net.await_voters(&[1, 2, 3, 4, 5]);
    net.ok(6, "kv put colour blue");
    [1, 2].into_iter().for_each(|host| net.cable(host, "down"));
    assert_eq!(net.ok(6, "kv get colour"), "blue");
    net.status_when(6, |status| status["hosts"][5]["role"] == "voter");
    net.end();
}

#[test]
fn a_silent_host_is_fenced_and_its_containers_go_on() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster_with_default_lease();
    net.await_voters(&[1, 2, 3]);
    all_linked(&net, &[1], &["n1", "n2", "n3"]);
    net.ok(1, "run -d --name job --on n1,n3 --place spread -- sh -c 'sleep 600; true'");
    let runs_on_n3 = || {
        net.ok(1, "ps job").lines().any(|line| line.contains("n3") && line.ends_with("sleep 600"))
    };
    eventually("the program is placed", runs_on_n3);
    net.run(2, "cluster update --lost-after 1s").complains(125, &["2 seconds"]);
    assert_eq!(net.run(2, "cluster update --lost-after 3s").code, 0);
    let is = |state: &'static str| move |status: &Value| status["hosts"][2]["state"] == state;
    let before =
        net.status_when(3, |status| is("live")(status) && status["lost_after_seconds"] == 3.0);
    // The inner shell outlives SIGTERM to the outer one.
    let mut holder =
        net.spawn(3, r#"lock --ttl 4s door -- sh -c 'sh -c "echo \$\$; exec sleep 600"; true'"#);
    let pid = read_until(holder.stdout.as_mut().unwrap(), "\n");

    net.cable(3, "down");
    net.ok(1, &format!("lock door -- test ! -e /proc/{}", pid.trim()));
    assert_eq!(
        net.status_when(1, is("lost"))["hosts"][2],
        net.status_when(2, |_| true)["hosts"][2]
    );
    let own = net.run(3, "cluster status --json");
    assert_eq!(
        (own.code, &serde_json::from_str::<Value>(&own.out).unwrap()["lease_seconds"]),
        (1, &0.0.into())
    );
    net.cable(3, "up");

    wait(holder).complains(125, &["door", "was ended"]);
    assert!(
        net.status_when(3, is("live"))["hosts"][2]["epoch"].as_u64()
            > before["hosts"][2]["epoch"].as_u64()
    );
    eventually("the program has survived", runs_on_n3);
    net.end();
}

#[test]
fn consensus_resumes_after_a_partition_that_ends_the_links() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster_with_default_lease();
    net.await_voters(&[1, 2, 3]);
    net.ok(3, "run -d --name job -w /tmp --nodes 1 -- sleep 600");
    let daemons = [1, 2, 3].map(|host| daemon(&net, host));
    net.cable(3, "down");
    net.ok(1, "kv put colour blue");
    std::thread::sleep(Duration::from_secs(30));
    net.cable(3, "up");
    all_linked(&net, &[1, 2], &["n1", "n2", "n3"]);
    net.await_voters(&[1, 2, 3]);
    assert_eq!([1, 2, 3].map(|host| daemon(&net, host)), daemons, "no daemon restarts");
    net.crash(1);
    assert_eq!([net.ok(3, "kv get colour"), net.ok(2, "exec n3/job hostname")], ["blue", "job"]);
    net.end();
}

#[test]
fn a_host_that_can_only_call_out_uses_keys_without_a_vote() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 4);
    net.ok(1, "node start --listen 10.77.0.1");
    net.ok(2, &format!("node join --advertise 10.77.0.2:9 --token {}", net.ok(1, "node token")));
    [3, 4].into_iter().for_each(|host| net.join(host, 1));
    net.await_voters(&[1, 3, 4]);
    net.ok(2, "kv put colour blue");
    net.end();
}

#[test]
fn a_long_lease_keeps_a_paused_leader_and_replaces_a_lost_one() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster();
    let leader = net.await_voters(&[1, 2, 3]);
    let follower = leader % 3 + 1;
    let term = || net.status_when(follower, |_| true)["term"].as_u64().unwrap();
    let before = term();

    // Under the default lease, the others would elect a leader twice in this time.
    let pid = daemon(&net, leader);
    dvs_sys::process::kill(pid, libc::SIGSTOP).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    dvs_sys::process::kill(pid, libc::SIGCONT).unwrap();
    net.ok(follower, "kv put colour blue");
    assert_eq!(term(), before);

    net.cable(leader, "down");
    assert_eq!(net.ok(follower, "kv get colour"), "blue");
    assert!(term() > before);
    net.end();
}

#[test]
fn a_minority_runs_containers_refuses_changes_and_recovers() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 4);
    net.cluster();
    net.await_voters(&[1, 2, 3]);
    all_linked(&net, &[3, 4], &["n1", "n2", "n3", "n4"]);
    net.run(3, "cluster recover --force").complains(125, &["needs no recovery"]);
    assert_eq!(net.run(1, "cluster update --lost-after 1h").code, 0);
    net.status_when(2, |status| status["lease_seconds"].as_f64() > Some(60.0));
    net.ok(2, "node stop --all");
    let revision: u64 = net.ok(4, "kv put colour blue").parse().unwrap();
    let token = net.ok(4, "node token");
    net.ok(1, "node stop --all");

    let lines = [
        "kv get colour",
        "kv put a b",
        "lock door true",
        "node token",
        "node rm n1",
        "node rotate",
    ];
    let (refused, dry_run) =
        (lines.map(|line| net.spawn(4, line)), net.spawn(3, "cluster recover"));
    let mut newcomer = net.dvs(1, &["node", "join", "--token", &token]);
    newcomer.env("DVS_STATE_DIR", world.work().join("newcomer"));
    finish(newcomer).complains(125, &["no majority"]);
    refused
        .into_iter()
        .for_each(|command| wait(command).complains(125, &["no majority", "n1, n2"]));
    let dry_run = wait(dry_run);
    net.ok(3, "run -d --name job -w /tmp --nodes 2 -- sleep 600");
    assert_eq!(net.ok(4, "exec n3/job hostname"), "job");
    net.ok(4, "rm -f n3/job");

    let newest = if dry_run.err.contains("n4 has the newest") { 4 } else { 3 };
    assert!(newest == 4 || dry_run.err.contains("n1, n2"), "{dry_run:?}");
    assert_eq!(net.run(newest, "cluster recover --force").code, 0);
    assert_eq!(net.ok(4, "kv get colour"), "blue");
    assert!(net.ok(3, "kv put colour red").parse::<u64>().unwrap() > revision + 1_000_000);
    // The old majority returns, and must not disturb the new log.
    [1, 2].into_iter().for_each(|host| assert_eq!(net.run(host, "node start").code, 0));
    net.ok(1, "node stop --all");
    net.ok(1, "node leave");
    net.join(1, 4);
    net.await_voters(&[3, 4, 1]);
    assert_eq!(net.ok(1, "kv get colour"), "red");
    net.end();
}

#[test]
fn a_backup_restores_a_live_cluster_a_survivor_and_a_new_cluster() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster();
    net.await_voters(&[1, 2, 3]);
    let path = world.work().with_file_name("backup");
    let restore =
        |host, flags| net.run(host, &format!("cluster restore {flags} {}", path.display()));
    net.ok(1, "kv put colour blue");
    net.ok(2, &format!("cluster backup {}", path.display()));
    net.ok(3, "kv put colour red");
    let backup = fs::read(&path).unwrap();
    for (damaged, problem) in
        [(&backup[..backup.len() - 1], "damaged"), (b"", "not a cluster backup")]
    {
        fs::write(&path, damaged).unwrap();
        restore(3, "--force").complains(125, &[problem]);
    }
    fs::write(&path, backup).unwrap();
    restore(3, "").complains(125, &["--force"]);
    assert_eq!(restore(3, "--force").code, 0);
    net.await_voters(&[1, 2, 3]);
    assert_eq!(net.ok(1, "kv get colour"), "blue");

    (1..=3).for_each(|host| net.crash(host));
    fs::remove_file(net.state_folder(1).join("cluster/log")).unwrap();
    net.ok(1, "node start");
    restore(1, "--force").good();
    net.ok(2, "node leave");
    net.join(2, 1);
    assert_eq!(net.ok(2, "kv get colour"), "blue");

    net.ok(3, "node leave");
    net.ok(3, "node start --listen 10.77.0.3");
    restore(3, "").good();
    assert_eq!(net.ok(3, "kv get colour"), "blue");
    net.end();
}

/// This saturates every CPU.
mod alone {
    use super::*;

    #[test]
    fn cpu_load_causes_no_verdict() {
        needs_hosts!();
        let world = World::new();
        let net = Net::new(&world, 3);
        net.cluster_with_default_lease();
        net.await_voters(&[1, 2, 3]);
        let leases = || {
            [0, 1, 2].map(|host| {
                net.status_when(1, |status| status["hosts"][host]["state"] == "live")["hosts"][host]
                    ["epoch"]
                    .take()
            })
        };
        let (before, start) = (leases(), Instant::now());
        let spinners = vec![(); 32 * std::thread::available_parallelism().unwrap().get()];
        dvs_pool::each(&spinners, |()| while start.elapsed() < Duration::from_secs(30) {});
        assert_eq!(leases(), before);
        net.end();
    }
}
