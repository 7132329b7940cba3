//! Live migration. Each guest checks its own state until the file `stop` appears.

mod balancing;
mod checkpoints;
mod evacuation;
mod exactness;
mod faults;
mod programs;
mod refusals;
mod workloads;

use crate::world::cluster::Cluster;
use crate::world::{Ran, World, eventually, finish, wait};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Child;

/// Ten moves that leave the origin, return to it, and pass between two other nodes.
const ROUTE: [&str; 10] = ["n2", "n3", "n1", "n3", "n2", "n1", "n2", "n1", "n3", "n2"];

fn copy_guests(world: &World) {
    let guests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/migration/guests");
    for entry in fs::read_dir(guests).unwrap().flatten().filter(|it| it.path().is_file()) {
        fs::copy(entry.path(), world.work().join(entry.file_name())).unwrap();
    }
}

/// A script in a container named `it`, on all nodes of a cluster.
struct Guest<'a> {
    cluster: &'a Cluster,
    command: Child,
    /// The pid that the guest wrote to the file `pid`.
    pid: String,
}

impl<'a> Guest<'a> {
    fn start(cluster: &'a Cluster, options: &[&str], script: &str) -> Guest<'a> {
        let work = cluster.0.work();
        for name in ["pid", "stop", "progress"] {
            let _ = fs::remove_file(work.join(name));
        }
        copy_guests(&cluster.0);
        let place: &[&str] = if options.contains(&"--place") { &[] } else { &["--place", "home"] };
        let run = [
            &["run", "--name", "it", "--nodes", "3"],
            place,
            options,
            &["--", "bash", "-c", script],
        ];
        let mut command = cluster.begin(&run.concat());
        let pid = || fs::read_to_string(work.join("pid")).unwrap_or_default();
        eventually("the guest is ready", || {
            pid().ends_with('\n') || command.try_wait().unwrap().is_some()
        });
        assert!(pid().ends_with('\n'), "{:?}", wait(command));
        Guest { cluster, command, pid: pid().trim().to_owned() }
    }

    fn migrate(&self, to: &str, options: &[&str]) -> Ran {
        self.cluster.0.output(&[&["migrate", "it", &self.pid, "--to", to], options].concat())
    }

    /// The guest's row in `dvs ps`.
    fn row(&self) -> Value {
        let rows = self.cluster.0.output(&["ps", "it", "--why", "--json"]).json();
        let mut own = rows
            .as_array()
            .unwrap()
            .iter()
            .filter(|row| row["pid"].as_u64() == self.pid.parse().ok());
        let row = own.next().unwrap_or_else(|| panic!("no process {} in {rows}", self.pid));
        assert_eq!(own.next(), None);
        row.clone()
    }

    /// Waits until the guest has done more work, or has ended.
    fn await_progress(&mut self) {
        let size = || fs::metadata(self.cluster.0.work().join("progress")).map_or(0, |it| it.len());
        let before = size();
        eventually("the guest makes progress", || {
            size() > before + 1 || self.command.try_wait().unwrap().is_some()
        });
    }

    /// Moves the guest along a route while it works. Returns the reports.
    fn travel(mut self, route: &[&str], options: &[&str]) -> (Ran, Vec<Value>) {
        let mut reports = Vec::new();
        for node in route {
            self.await_progress();
            let cpu_time = |row: &Value| row["cpu_seconds"].as_f64().unwrap();
            let before = self.row();
            let ran = self.migrate(node, &[&["--json"], options].concat());
            assert_eq!(ran.code, 0, "{ran:?} after {reports:?}; the guest: {:?}", self.finish());
            println!("{}", ran.out.split_whitespace().collect::<String>());
            let after = self.row();
            assert_eq!(after["node"], *node);
            assert!(cpu_time(&after) >= cpu_time(&before), "{before} {after}");
            reports.push(ran.json());
        }
        self.await_progress();
        (self.finish(), reports)
    }

    fn finish(self) -> Ran {
        fs::write(self.cluster.0.work().join("stop"), "").unwrap();
        wait(self.command)
    }
}

/// Moves a script's process three times, or ten with `DVS_TEST_FULL`. The script must print `ok`.
fn survives_moves(options: &[&str], script: &str, migrate: &[&str]) -> Vec<Value> {
    let cluster = Cluster::new("3");
    let moves = if std::env::var_os("DVS_TEST_FULL").is_some() { ROUTE.len() } else { 3 };
    let (ran, reports) = Guest::start(&cluster, options, script).travel(&ROUTE[..moves], migrate);
    assert_eq!(ran.good(), "ok\n");
    cluster.end();
    reports
}

#[test]
fn threads_signals_timers_and_descriptors_move() {
    needs_containers!();
    let reports = survives_moves(&[], "python3 state.py; exit", &[]);
    let precopies = dvs_sys::features::Features::get().pagemap_scan;
    for report in reports {
        assert_eq!(report["processes"], 1);
        assert!(report["bytes"].as_u64().unwrap() > 4 << 20, "{report}");
        assert_eq!(report["rounds"] != 0, precopies, "{report}");
    }
}

#[test]
fn memory_that_changes_during_the_copy_arrives_intact() {
    needs_containers!();
    survives_moves(&[], "cc -O1 -pthread -o /tmp/memory memory.c && exec /tmp/memory", &[]);
}

#[test]
fn a_tree_moves_with_its_groups_zombies_and_shared_memory() {
    needs_containers!();
    let reports = survives_moves(&[], "python3 family.py tree; exit", &["--tree"]);
    assert!(reports.iter().all(|report| report["processes"] == 4), "{reports:?}");
}

#[test]
fn a_forked_worker_keeps_its_parent_pipes_shared_offset_and_locks() {
    needs_containers!();
    survives_moves(&[], "python3 family.py worker; exit", &[]);
}

#[test]
fn a_process_keeps_its_terminal() {
    needs_containers!();
    survives_moves(&[], "python3 family.py terminal; exit", &[]);
}

#[test]
fn a_kernel_without_write_tracking_stops_and_copies() {
    needs_containers!();
    let cluster = Cluster(World::new());
    let mut start = cluster.0.dvs(&["node", "start", "--count", "3"]);
    start.env("DVS_WITHOUT", "pagemap-scan");
    finish(start).good();
    let (ran, reports) =
        Guest::start(&cluster, &[], "python3 state.py; exit").travel(&ROUTE[..3], &[]);
    assert_eq!(ran.good(), "ok\n");
    assert!(reports.iter().all(|report| report["rounds"] == 0), "{reports:?}");
    cluster.end();
}

#[test]
fn the_example_runs() {
    needs_python!();
    let world = World::new();
    let ran = crate::world::run_example("migration");
    assert!(ran.code == 0 && ran.out.contains("from n2 to n3"), "{ran:?}");
    assert_eq!(ran.out.matches(" counts ").count(), 2, "{ran:?}");
    world.nothing_left();
}

mod smoke {
    use super::*;

    #[test]
    fn a_moved_process_reports_its_exit_to_its_parent() {
        needs_containers!();
        let cluster = Cluster::new("3");
        let script = "sleep 1000 & echo $! >pid; until [ -e stop ]; do sleep .02; done; kill -USR1 $!; wait $! 2>&-; echo $?";
        let guest = Guest::start(&cluster, &[], script);
        eventually("it sleeps", || guest.row()["command"] == "sleep 1000");
        let summary = guest.migrate("n2", &[]);
        assert!(
            summary.good().starts_with(&format!("moved process {} from n1 to n2: ", guest.pid)),
            "{summary:?}"
        );
        assert!(guest.migrate("n2", &[]).good().contains("already runs on n2"));
        assert!(cluster.good(&["ps", "it", "--why"]).contains("migrated from n1"));
        assert_eq!(guest.finish().good(), format!("{}\n", 128 + libc::SIGUSR1));
        cluster.end();
    }
}

mod claims {
    use super::*;

    #[test]
    fn an_ordinary_user_migrates_and_checkpoints() {
        needs_containers!();
        if dvs_sys::process::effective_ids().0 != 0 {
            return println!("SKIPPED: every other test runs as an ordinary user here already");
        }
        let world = World::new();
        copy_guests(&world);
        // The user gets the folders, a copy of dvs and a /dev/fuse in a private mount namespace.
        let script = r#"cp "$0" ../dvs && chown -R 1234:1234 .. &&
        mount -t tmpfs -o mode=755,dev none /mnt && mknod -m 666 /mnt/fuse c 10 229 &&
        mount --bind /mnt/fuse /dev/fuse &&
        HOME=$PWD PATH=/usr/bin exec setpriv --reuid 1234 --regid 1234 --clear-groups sh rootless.sh ../dvs"#;
        let mut command = std::process::Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, env!("CARGO_BIN_EXE_dvs")]);
        command.env("DVS_RUN_DIR", world.run_folder()).env("DVS_STATE_DIR", world.state_folder());
        command.current_dir(world.work());
        assert_eq!(finish(command).good(), "0\nok\n");
        let moves = fs::read_to_string(world.work().join("moves")).unwrap();
        assert_eq!(
            moves.contains(r#""rounds": 0"#),
            !dvs_sys::features::Features::get().pagemap_scan,
            "{moves}"
        );
        world.nothing_left();
    }
}
