//! The state of three-host clusters that releases wrote, opened by today's dvs. `record-cluster` made it.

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
    fn unpack_cluster(&self, release: &str) {
        self.unpack(&format!("{release}/state.tar.gz"));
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

    fn start_hosts(&self) {
        HOSTS.iter().for_each(|host| drop(self.ok(host, "node start")));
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

    fn read(&self, host: &str, container: &str, path: &str) -> String {
        self.ok(host, &format!("exec {container} -- /box cat {path}"))
    }

    fn check_database(&self, host: &str) {
        self.await_json(host, "inspect db", |it| it[0]["state"] == "running");
        assert_eq!(self.read(host, "db", "/written"), "layer\n");
        assert_eq!(self.read(host, "db", "/data/order"), "volume\n");
    }
}

fn a_cluster_resumes_with_its_log_copies_and_services(release: &str) {
    machine!(world, machine);
    machine.unpack_cluster(release);
    machine.start_hosts();
    machine.await_json("c", "cluster status --json", |status| {
        status["voters"] == Value::from(HOSTS.as_slice())
            && status["lost_after_seconds"] == 12.0
            && status["level"] == dvs_api::level::Level::supported().0
    });
    assert_eq!(machine.ok("c", "kv get colour"), "blue\n");

    machine.check_database("a");
    machine.await_json("a", "copies ls --json", |copies| {
        let copies = copies.as_array().unwrap();
        copies.len() >= 2 && copies.iter().all(|copy| copy["state"] == "healthy")
    });
    assert!(machine.ok("a", "fs check db").contains("3 copies compared, 0 repaired"));

    machine.await_service("second");
    machine.ok("c", "service rollback web");
    machine.await_service("first");
}

/// The former home stays down, so every byte comes from a backup's recorded copy.
fn a_recorded_copy_takes_over(release: &str) {
    machine!(world, machine);
    machine.unpack_cluster(release);
    machine.ok("b", "node start");
    machine.ok("c", "node start");
    machine.check_database("b");
}

fn a_cluster_backup_is_restored(release: &str, services: &str) {
    machine!(world, machine);
    machine.unpack(&format!("{release}/state.tar.gz"));
    machine.ok("new", "node start --listen 127.0.0.1:7120");
    machine.ok("new", &format!("cluster restore {}/cluster.backup", super::ROOT));
    assert_eq!(machine.ok("new", "kv get colour"), "blue\n");
    assert_eq!(machine.ok("new", "service ls -q"), services);
}

fn images_run_and_a_checkpoint_resumes(release: &str) {
    machine!(world, machine);
    machine.unpack_cluster(release);
    machine.ok("a", "node start");
    machine.reads_back("a", "images --json", &format!("{release}/images.json"));
    let cat = |file| {
        machine
            .dvs("a", &format!("run --nodes 1 --pull never --image box:stable -- /box cat {file}"))
    };
    assert_eq!(
        (cat("/etc/lower").out, cat("/etc/upper").out),
        ("lower\n".into(), "upper\n".into())
    );
    assert_eq!(cat("/etc/removed").code, 1);

    machine.reads_back("a", "checkpoint ls --json", &format!("{release}/checkpoints.json"));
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

/// The tests of what every release with a cluster stored. `$services` is the output of `service ls -q`.
macro_rules! common_tests {
    ($release:expr, $services:expr) => {
        #[test]
        fn a_cluster_resumes_with_its_log_copies_and_services() {
            super::a_cluster_resumes_with_its_log_copies_and_services($release);
        }

        #[test]
        fn a_recorded_copy_takes_over() {
            super::a_recorded_copy_takes_over($release);
        }

        #[test]
        fn a_cluster_backup_is_restored() {
            super::a_cluster_backup_is_restored($release, $services);
        }

        #[test]
        fn images_run_and_a_checkpoint_resumes() {
            super::images_run_and_a_checkpoint_resumes($release);
        }
    };
}

mod release_e8034d70 {
    common_tests!("e8034d70", "web\n");
}

mod release_926cee9b {
    use crate::compat::ROOT;
    use crate::world::eventually;

    const RELEASE: &str = "926cee9b";

    common_tests!(RELEASE, "shop-agent\nweb\n");

    #[test]
    fn containers_keep_their_settings_logs_volumes_and_snapshots() {
        machine!(world, machine);
        machine.unpack_cluster(RELEASE);
        machine.start_hosts();
        for (line, name) in [
            ("inspect plain unstarted", "inspect.json"),
            ("logs --json plain", "logs.jsonl"),
            ("snapshot ls --json", "snapshots.json"),
            ("volume ls --json", "volumes.json"),
            ("network ls --json", "networks.json"),
        ] {
            machine.reads_back("a", line, &format!("{RELEASE}/{name}"));
        }
        machine.ok("a", "fs check plain");
        machine.ok("a", "start plain");
        assert_eq!(machine.read("a", "plain", "/draft"), "late\n");
        assert_eq!(machine.read("a", "plain", "/data/note"), "kept\n");
        assert!(machine.read("a", "plain", "/etc/hosts").contains("192.0.2.9"));
        let clone = "run --nodes 1 --image snapshot:monday -- /box cat /draft";
        assert_eq!(machine.ok("a", clone), "early\n");

        machine.ok("a", "start unstarted");
        assert_eq!(machine.ok("a", "wait unstarted"), "0\n");
        assert_eq!(machine.ok("a", "logs unstarted"), "welcome\n");
    }

    #[test]
    fn secrets_and_configs_are_decrypted() {
        machine!(world, machine);
        machine.unpack_cluster(RELEASE);
        machine.start_hosts();
        machine.check_database("a");
        machine.reads_back("c", "secret ls --json", &format!("{RELEASE}/secrets.json"));
        machine.reads_back("c", "config ls --json", &format!("{RELEASE}/configs.json"));

        // A container's record, a service's template and the cluster's keys each hold a sealed value.
        assert_eq!(machine.read("a", "db", "/run/secrets/db-key"), "hush\n");
        assert_eq!(machine.read("a", "db", "/motd"), "welcome\n");
        machine.await_service("second");
        let replicas = machine.ok("c", "ls -q -f name=web");
        assert_eq!(machine.read("c", replicas.trim(), "/run/secrets/key"), "hush\n");
        let run =
            "run --nodes 1 --pull never --image box:1 --secret key -- /box cat /run/secrets/key";
        assert_eq!(machine.ok("a", run), "hush\n");
    }

    #[test]
    fn a_compose_project_is_unchanged_and_owns_its_volumes() {
        machine!(world, machine);
        machine.unpack_cluster(RELEASE);
        machine.start_hosts();
        machine.await_json("c", "inspect shop-store", |it| it[0]["state"] == "running");
        machine.await_json("b", "inspect shop-queue", |it| it[0]["state"] == "running");
        machine.await_json("c", "service inspect shop-agent", |it| it[0]["converged"] == true);
        let project = format!("-f {ROOT}/shop/compose.yaml");
        assert_eq!(machine.ok("c", &format!("diff {project}")), "");
        assert_eq!(machine.read("c", "shop-store", "/data/item"), "apple\n");
        assert_eq!(machine.read("c", "shop-store", "/run/secrets/key"), "hush\n");
        assert_eq!(machine.read("b", "shop-queue", "/data/item"), "pear\n");
        assert_eq!(machine.read("b", "shop-queue", "/banner"), "open\n");

        let volumes = || machine.ok("b", "volume ls");
        assert!(volumes().contains("shop_spool") && volumes().contains("shop_stock"));
        machine.ok("c", &format!("down -v {project}"));
        eventually("the project's volumes are gone", || !volumes().contains("shop_"));
    }

    #[test]
    fn a_volume_backup_is_restored() {
        machine!(world, machine);
        machine.unpack_cluster(RELEASE);
        machine.ok("a", "node start");
        machine.ok("a", &format!("volume restore restored -i {ROOT}/orders.tar"));
        let run =
            "run --nodes 1 --pull never --image box:1 -v restored:/data -- /box cat /data/order";
        assert_eq!(machine.ok("a", run), "volume\n");
    }
}
