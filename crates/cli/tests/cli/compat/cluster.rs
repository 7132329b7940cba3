//! The state of a three-host cluster that release e8034d70 wrote, opened by today's dvs. `record-cluster` made it.

use super::Machine;
use crate::world::eventually;
use dvs_cluster::membership::store::Store;
use dvs_dvk::NodeId;
use dvs_dvk::tls::{Authority, CERTIFICATE_LIFE, NodeKey};
use serde_json::Value;
use std::fs;

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// The offset after the first occurrence of `part`.
fn end_of(part: &[u8], whole: &[u8]) -> usize {
    whole.windows(part.len()).position(|it| it == part).unwrap() + part.len()
}

impl Machine<'_> {
    fn unpack_cluster(&self) {
        self.unpack("e8034d70/state.tar.gz");
        HOSTS.iter().for_each(|host| self.renew_certificate(host));
    }

    /// The recorded certificates last 90 days, so the test issues new ones from the recorded authority.
    fn renew_certificate(&self, host: &str) {
        let store = Store::below(&self.root.join(host));
        let mut identity = store.identity().unwrap().unwrap();
        let old = identity.credentials();
        // In the backup, the authority's key follows its certificate.
        let backup = fs::read(self.root.join("cluster.backup")).unwrap();
        let key = postcard::from_bytes(&backup[end_of(&old.authority, &backup)..]).unwrap();
        let authority = Authority::load(old.cluster, old.authority, key).unwrap();
        let key = NodeKey::generate().unwrap();
        let issued =
            authority.issue(NodeId(identity.node), &key.public(), CERTIFICATE_LIFE).unwrap();
        identity.ends = issued.ends;
        identity.save(&store).unwrap();

        let path = self.root.join(host).join("cluster/identity");
        let mut stored = fs::read(&path).unwrap();
        let old = postcard::to_stdvec(&(old.certificate, old.key)).unwrap();
        let end = end_of(&old, &stored);
        let new = postcard::to_stdvec(&(issued.certificate, key.private())).unwrap();
        stored.splice(end - old.len()..end, new);
        fs::write(path, stored).unwrap();
    }

    fn await_json(&self, host: &str, line: &str, holds: impl Fn(&Value) -> bool) {
        eventually(&format!("dvs {line} on {host} is as expected"), || {
            std::thread::sleep(std::time::Duration::from_millis(100));
            serde_json::from_str(&self.dvs(host, line).out).is_ok_and(|value| holds(&value))
        });
    }

    fn await_service(&self, first_word: &str) {
        self.await_json("b", "service ps web --json", |replicas| {
            let states = replicas.as_array().unwrap().iter().map(|it| &it["state"]);
            states.filter(|state| *state == "running").count() == 3
        });
        eventually("all replicas run the expected version", || {
            self.dvs("b", "service logs web").out.matches(first_word).count() >= 3
        });
    }

    fn check_database(&self, host: &str) {
        self.await_json(host, "inspect db", |it| it[0]["state"] == "running");
        assert_eq!(self.ok(host, "exec db -- /box cat /written"), "layer\n");
        assert_eq!(self.ok(host, "exec db -- /box cat /data/order"), "volume\n");
    }
}

#[test]
fn a_cluster_resumes_with_its_log_copies_and_services() {
    machine!(world, machine);
    machine.unpack_cluster();
    HOSTS.iter().for_each(|host| drop(machine.ok(host, "node start")));
    machine.await_json("c", "cluster status --json", |status| {
        status["voters"] == Value::from(HOSTS.as_slice())
            && status["lost_after_seconds"] == 12.0
            && status["level"] == dvs_api::level::Level::supported().0
    });
    assert_eq!(machine.ok("c", "kv get colour"), "blue\n");

    machine.check_database("a");
    machine.await_json("a", "copies ls --json", |copies| {
        copies[0]["state"] == "healthy" && copies[1]["state"] == "healthy"
    });
    assert!(machine.ok("a", "fs check db").contains("3 copies compared, 0 repaired"));

    machine.await_service("second");
    machine.ok("c", "service rollback web");
    machine.await_service("first");
}

/// The former home stays down, so every byte comes from a backup's recorded copy.
#[test]
fn a_recorded_copy_takes_over() {
    machine!(world, machine);
    machine.unpack_cluster();
    machine.ok("b", "node start");
    machine.ok("c", "node start");
    machine.check_database("b");
}

#[test]
fn a_cluster_backup_is_restored() {
    machine!(world, machine);
    machine.unpack("e8034d70/state.tar.gz");
    machine.ok("new", "node start --listen 127.0.0.1:7120");
    machine.ok("new", &format!("cluster restore {}/cluster.backup", super::ROOT));
    assert_eq!(machine.ok("new", "kv get colour"), "blue\n");
    assert_eq!(machine.ok("new", "service ls -q"), "web\n");
}

#[test]
fn images_run_and_a_checkpoint_resumes() {
    machine!(world, machine);
    machine.unpack_cluster();
    machine.ok("a", "node start");
    machine.reads_back("a", "images --json", "e8034d70/images.json");
    let cat = |file| {
        machine
            .dvs("a", &format!("run --nodes 1 --pull never --image box:stable -- /box cat {file}"))
    };
    assert_eq!(
        (cat("/etc/lower").out, cat("/etc/upper").out),
        ("lower\n".into(), "upper\n".into())
    );
    assert_eq!(cat("/etc/removed").code, 1);

    machine.reads_back("a", "checkpoint ls --json", "e8034d70/checkpoints.json");
    let before = machine.ok("a", "logs job").lines().count();
    let restored = machine.dvs("a", "start --checkpoint friday job");
    // The image was read and verified before these are compared.
    if ["needs the same kernel build", "CPU lacks"].iter().any(|it| restored.err.contains(it)) {
        return println!("SKIPPED: the checkpoint is from another kernel or CPU: {}", restored.err);
    }
    assert_eq!(restored.code, 0, "{restored:?}");
    assert_eq!(machine.ok("a", "exec job -- /box cat /progress"), "saved\n");
    eventually("the job counts on", || machine.ok("a", "logs job").lines().count() > before + 1);
    let log = machine.ok("a", "logs job");
    let counted = (1..log.lines().count()).map(|number| format!("{number}\n"));
    assert_eq!(log, format!("job\n{}", counted.collect::<String>()));
}
