//! Hosts whose state folder is restored from an older snapshot, or whose log is deleted.

use crate::cluster::hosts::needs_hosts;
use crate::world::net::{self, Net};
use crate::world::{World, eventually, finish};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

impl Net<'_> {
    fn snapshot_folder(&self, host: u16) -> PathBuf {
        self.state_folder(host).with_extension("snapshot")
    }

    /// Copies the state of a running host at one instant, so that the copy belongs to the daemon's current run.
    fn snapshot_running(&self, host: u16) {
        let pid = crate::cluster::hosts::daemon(self, host);
        dvs_sys::process::kill(pid, libc::SIGSTOP).unwrap();
        let mut copy = Command::new("cp");
        copy.arg("-a").args([self.state_folder(host), self.snapshot_folder(host)]);
        finish(copy).good();
        dvs_sys::process::kill(pid, libc::SIGCONT).unwrap();
    }

    fn restore(&self, host: u16) {
        fs::remove_dir_all(self.state_folder(host)).unwrap();
        fs::rename(self.snapshot_folder(host), self.state_folder(host)).unwrap();
    }

    fn start(&self, host: u16) {
        assert_eq!(self.run(host, "node start").code, 0);
    }

    fn is_set_aside(&self, host: u16) -> bool {
        self.state_folder(host).join("cluster/log.outdated").exists()
    }

    /// Commits entries for long enough that every replica stores what it has heard of the others.
    fn write_for_a_while(&self, host: u16) {
        for round in 0..10 {
            self.keys(host).put("round", [round]).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    }
}

#[test]
fn a_restored_voter_does_not_outvote_a_committed_entry() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster_with_default_lease();
    net.ok(1, "kv put day monday");
    let restored = net.await_voters(&[1, 2, 3]);
    let (behind, current) = (restored % 3 + 1, (restored + 1) % 3 + 1);
    net.snapshot_running(restored);
    net.write_for_a_while(behind);
    net.await_voters(&[1, 2, 3]);
    net.crash(behind);
    net.ok(current, "kv put day friday");
    [restored, current].into_iter().for_each(|host| net.crash(host));
    net.restore(restored);

    // Neither of these two has the last entry.
    [restored, behind].into_iter().for_each(|host| net.start(host));
    net.run(restored, "kv get day").complains(125, &["log.outdated", "no majority"]);
    net.start(current);
    net.await_voters(&[1, 2, 3]);
    assert_eq!(net.ok(restored, "kv get day"), "friday");

    // It is a full voter again, and a plain power cut needs only a majority.
    net.write_for_a_while(restored);
    (1..=3).for_each(|host| net.crash(host));
    [restored, behind].into_iter().for_each(|host| net.start(host));
    net.status_when(behind, |_| true);
    assert_eq!(net.ok(behind, "kv get day"), "friday");
    assert!(!net.is_set_aside(behind) && !net.is_set_aside(current));
    net.start(current);
    net.end();
}

#[test]
fn a_running_cluster_replaces_a_log_that_is_restored_or_deleted() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    // In this snapshot the first host is the only member, and needs no other vote.
    net.ok(1, "node start --listen 10.77.0.1");
    net.ok(1, "kv put day monday");
    net.snapshot_running(1);
    [2, 3].into_iter().for_each(|host| net.join(host, 1));
    net.await_voters(&[1, 2, 3]);
    net.ok(2, "kv put day friday");
    net.crash(1);
    net.restore(1);
    net.start(1);
    eventually("the log is set aside", || net.is_set_aside(1));
    net.await_voters(&[1, 2, 3]);
    assert_eq!(net.ok(1, "kv get day"), "friday");

    (1..=3).for_each(|host| net.crash(host));
    fs::remove_file(net.state_folder(2).join("cluster/log")).unwrap();
    (1..=3).for_each(|host| net.start(host));
    net.await_voters(&[1, 2, 3]);
    net.crash(3);
    net.status_when(2, |status| status["leader"] != "n3");
    assert_eq!(net.ok(2, "kv get day"), "friday");
    net.start(3);
    net.end();
}

#[test]
fn a_restored_only_voter_waits_for_a_recovery_from_the_learner() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    net.cluster_with_default_lease();
    net.status_when(2, |status| status["hosts"][1]["role"] == "learner");
    net.write_for_a_while(1);
    net.snapshot_running(1);
    net.ok(1, "kv put day friday");
    net.write_for_a_while(1);
    net.crash(1);
    net.restore(1);
    net.start(1);
    eventually("the log is set aside", || net.is_set_aside(1));
    assert_eq!(net.run(2, "cluster recover").code, 0);
    assert_eq!(net.ok(1, "kv get day"), "friday");
    net.end();
}

#[test]
fn a_host_whose_applied_entries_are_overwritten_sets_its_log_aside() {
    needs_hosts!();
    overwrite_the_entries_of_an_absent_host(
        |net, host| net.cable(host, "down"),
        |net, host| net.cable(host, "up"),
    );
}

#[test]
fn a_host_whose_entries_were_overwritten_while_it_was_off_sets_its_log_aside() {
    needs_hosts!();
    overwrite_the_entries_of_an_absent_host(
        |net, host| net.crash(host),
        |net, host| net.start(host),
    );
}

fn overwrite_the_entries_of_an_absent_host(leave: fn(&Net<'_>, u16), come_back: fn(&Net<'_>, u16)) {
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster_with_default_lease();
    let current = net.await_voters(&[1, 2, 3]);
    let (behind, restored) = (current % 3 + 1, (current + 1) % 3 + 1);
    net.write_for_a_while(behind);
    net.crash(behind);
    net.ok(current, "kv put day monday");
    net.snapshot_running(restored);
    net.write_for_a_while(current);
    net.ok(current, "kv put day friday");
    leave(&net, current);
    net.crash(restored);
    net.restore(restored);

    // Only the absent host knows of the later entries.
    [restored, behind].into_iter().for_each(|host| net.start(host));
    net.status_when(behind, |_| true);
    net.ok(behind, "kv put day sunday");
    come_back(&net, current);
    eventually("both logs are set aside", || {
        net.is_set_aside(current) && net.is_set_aside(restored)
    });
    assert_eq!(net.run(behind, "cluster recover").code, 0);
    assert_eq!(net.ok(current, "kv get day"), "sunday");
    net.end();
}
