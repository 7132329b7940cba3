//! Full disks, damaged logs and compaction.

use crate::cluster::hosts::needs_hosts;
use crate::world::net::{self, Net};
use crate::world::{World, eventually, finish};
use std::fs;

#[test]
fn a_full_disk_refuses_writes_and_loses_none() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 1);
    let shell = |script| {
        let mut command = net.on(1, "sh");
        command.args(["-ec", script]);
        finish(command).good();
    };
    shell(r#"mkdir "$DVS_STATE_DIR"; mount -t tmpfs -o size=2m,mode=700 none "$DVS_STATE_DIR""#);
    net.cluster();
    let keys = net.keys(1);
    let failed = |count: usize| Some((count, keys.put(&format!("{count:03}"), [7; 60_000]).err()?));
    let (acknowledged, error) = (0..100).find_map(failed).unwrap();
    assert!(acknowledged > 0 && error.to_string().contains("No space left"), "{error}");
    shell(r#"mount -o remount,size=64m "$DVS_STATE_DIR""#);
    eventually("writes resume", || keys.put("later", []).is_ok());
    net.crash(1);
    net.ok(1, "node start");
    let (entries, _) = keys.list("0").unwrap();
    assert!(
        entries.len() >= acknowledged && entries.iter().all(|entry| entry.value == [7; 60_000])
    );
    net.end();
}

#[test]
fn logs_are_compacted_and_damaged_ones_are_replaced() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster();
    let log = |host| net.state_folder(host).join("cluster/log");
    net.ok(1, "kv put colour blue");
    net.await_voters(&[1, 2, 3]);
    for host in 1..=3 {
        net.crash(host);
        let mut bytes = fs::read(log(host)).unwrap();
        match host {
            1 => bytes.truncate(5000),
            2 => bytes[4096..].iter_mut().for_each(|byte| *byte ^= 0x5a),
            _ => bytes.clear(),
        }
        fs::write(log(host), bytes).unwrap();
        // Until its old replica counts as silent, the wait below would end too early.
        net.status_when(host % 3 + 1, |status| status["warnings"][0].is_string());
        net.ok(host, "node start");
        net.await_voters(&[1, 2, 3]);
    }
    assert!(log(1).with_extension("damaged").exists());

    // Failed comparisons fill the log, but not the state.
    net.ok(3, "node stop --all");
    let (keys, absent) =
        (net.keys(1), dvs_dvk::coordination::PutOptions { if_revision: Some(0), lease: None });
    for _ in 0..600 {
        assert!(matches!(
            keys.put_with("colour", [0; 30_000], absent),
            Err(dvs_dvk::coordination::Error::Conflict(_))
        ));
    }
    let size = std::os::unix::fs::MetadataExt::blocks(&fs::metadata(log(1)).unwrap()) * 512;
    assert!(size < 15_000_000, "{size} bytes after 18 MB of entries");
    net.ok(1, "kv put size large");
    [1, 2].into_iter().for_each(|host| net.crash(host));
    [1, 3].into_iter().for_each(|host| drop(net.ok(host, "node start")));
    assert_eq!([net.ok(3, "kv get colour"), net.ok(3, "kv get size")], ["blue", "large"]);
    net.end();
}
