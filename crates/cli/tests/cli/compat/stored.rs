//! State folders that the release wrote, opened by today's dvs.

use super::{Machine, fixture, recorded};
use crate::world::{eventually, finish};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

impl Machine<'_> {
    pub(super) fn unpack(&self, archive: &str) {
        let mut tar = Command::new("tar");
        tar.args(["--xattrs", "--xattrs-include=user.*", "--numeric-owner"]);
        // The clock may be earlier than the recording.
        tar.args(["--warning=no-timestamp", "-xpzf"]).arg(fixture(archive));
        tar.arg("-C").arg(&self.root);
        finish(tar).good();
    }

    fn json(&self, host: &str, line: &str) -> Value {
        serde_json::from_str(&self.ok(host, line)).unwrap()
    }

    /// The host prints all that the release printed. New keys are allowed.
    pub(super) fn reads_back(&self, host: &str, line: &str, name: &str) {
        let values = |text: &str| -> Value {
            let values = serde_json::Deserializer::from_str(text).into_iter::<Value>();
            values.map(Result::unwrap).collect()
        };
        assert_includes(&values(&self.ok(host, line)), &values(&recorded(name)), name);
    }

    /// Name, number and address of each node that a host knows.
    fn members(&self, host: &str) -> Vec<String> {
        let nodes = self.json(host, "node ls --json");
        let member = |node: &Value| format!("{} {} {}", node["node"], node["id"], node["address"]);
        let mut members: Vec<_> = nodes.as_array().unwrap().iter().map(member).collect();
        members.sort();
        members
    }
}

fn assert_includes(now: &Value, then: &Value, path: &str) {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            for (key, value) in then {
                let path = format!("{path}.{key}");
                assert_includes(now.get(key).unwrap_or_else(|| panic!("no {path}")), value, &path);
            }
        }
        (Value::Array(now), Value::Array(then)) if now.len() == then.len() => {
            now.iter().zip(then).for_each(|(now, then)| assert_includes(now, then, path));
        }
        _ => assert_eq!(now, then, "{path}"),
    }
}

#[test]
fn containers_keep_their_settings_logs_files_and_volumes() {
    machine!(world, machine);
    machine.unpack("state.tar.gz");
    machine.ok("first", "node start");
    machine.reads_back("first", "inspect db", "inspect.json");
    machine.reads_back("first", "logs --json db", "logs.jsonl");
    machine.reads_back("first", "volume ls --json", "volumes.json");
    machine.reads_back("first", "network ls --json", "networks.json");
    machine.ok("first", "fs check db");

    machine.ok("first", "start db");
    assert_eq!(machine.ok("first", "exec db -- sh /describe"), recorded("container-tree.txt"));
    assert_eq!(machine.ok("first", "exec db -- cat /data/file"), "volume\n");
    assert_eq!(machine.ok("first", "exec db -- stat -c %u:%g:%a /data/file"), "56:78:600\n");
    eventually("the log goes on", || machine.ok("first", "logs db") == "red\nred\n");
    machine.ok("first", "stop db");
    assert_eq!(machine.ok("first", "wait db"), "7\n", "the exit code after its stop signal");

    eventually("--restart always starts a container with its node", || {
        machine.ok("first", "logs service").starts_with(&"started\n".repeat(STARTS + 1))
    });
}

/// How often the container `service` started during the recording.
const STARTS: usize = 1;

#[test]
fn a_snapshot_is_cloned_whole_and_its_checksums_find_damage() {
    machine!(world, machine);
    machine.unpack("state.tar.gz");
    let snapshot = machine.root.join("first/snapshots/monday");
    let large = snapshot.join("root/app/large");
    adopt_checksums(&snapshot.join("checksums-1"), &large);
    machine.ok("first", "node start");
    machine.reads_back("first", "snapshot ls --json", "snapshots.json");
    let tree = machine.ok("first", "run --nodes 1 --image snapshot:monday -- sh /describe");
    assert_eq!(tree, recorded("snapshot-tree.txt"));

    let file = File::options().write(true).open(large).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"!", 70_000).and_then(|()| file.set_modified(modified)).unwrap();
    machine.ok("first", "run -d --name copy --nodes 1 --image snapshot:monday -- sleep 600");
    let check = machine.dvs("first", "fs check copy");
    assert!(check.code == 1 && check.out.contains("/app/large"), "{check:?}");
    machine.ok("first", "kill copy");
}

/// Points the recorded checksums of a file at its unpacked copy. The log names files by inode
/// number and birth time, which no archive preserves. Size, time and checksums stay as recorded.
///
/// A record is length, CRC-32 and a body of varints: inode, birth (two), 1, size, and the rest.
fn adopt_checksums(log: &Path, file: &Path) {
    let status = fs::metadata(file).unwrap();
    let born = status.created().map(|time| time.duration_since(UNIX_EPOCH).unwrap());
    let born = born.unwrap_or_default();
    let size = [varint(1), varint(status.len())].concat();
    let bytes = fs::read(log).unwrap();
    let (mut rest, mut new) = (bytes.as_slice(), Vec::new());
    while let Some(length) = rest.first_chunk() {
        let (record, after) = rest.split_at(8 + u32::from_le_bytes(*length) as usize);
        rest = after;
        let sums: Vec<u8> =
            record[8..].split_inclusive(|byte| *byte < 0x80).skip(3).flatten().copied().collect();
        if sums.starts_with(&size) {
            // Seconds are signed, so their varint is of twice the value.
            let id = [status.ino(), born.as_secs() * 2, born.subsec_nanos().into()];
            let body = [id.map(varint).concat(), sums].concat();
            new.extend(u32::try_from(body.len()).unwrap().to_le_bytes());
            new.extend(crc32(&body).to_le_bytes());
            new.extend(body);
        }
    }
    assert!(!new.is_empty(), "no checksums of {}", file.display());
    // Without the other records, whose inode numbers may belong to other files now.
    fs::write(log, new).unwrap();
}

fn varint(value: u64) -> Vec<u8> {
    let low = (value & 0x7f) as u8;
    if value < 0x80 { vec![low] } else { [vec![low | 0x80], varint(value >> 7)].concat() }
}

fn crc32(bytes: &[u8]) -> u32 {
    let shift = |sum: u32, _| (sum >> 1) ^ ((sum & 1) * 0xedb8_8320);
    !bytes.iter().fold(!0, |sum, byte| (0..8).fold(sum ^ u32::from(*byte), shift))
}

/// The recorded node certificates last 90 days, so nothing here needs them to be valid: each host
/// is opened alone, and the link is made with new certificates from the recorded authority.
#[test]
fn hosts_know_their_cluster_and_its_authority_admits_a_new_host() {
    machine!(world, machine);
    machine.unpack("state.tar.gz");
    let both = [r#""first" 1 "127.0.0.1:7117""#, r#""second" 2 "127.0.0.1:7118""#];
    machine.ok("second", "node start");
    assert_eq!(machine.members("second"), both);
    machine.ok("second", "node stop --all");
    machine.ok("first", "node start");
    assert_eq!(machine.members("first"), both);

    machine.ok("first", "node rotate");
    let token = machine.ok("first", "node token");
    let join = format!("node join --name third --listen 127.0.0.1:7119 --token {}", token.trim());
    machine.ok("third", &join);
    let all = [both[0], both[1], r#""third" 3 "127.0.0.1:7119""#];
    eventually("the new host knows all members", || machine.members("third") == all);
    eventually("the new host is linked", || {
        let nodes = machine.json("first", "node ls --json");
        let linked = |node: &Value| node["node"] == "third" && node["reached"] == true;
        nodes.as_array().unwrap().iter().any(linked)
    });
}
