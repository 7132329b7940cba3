//! Nodes of half a core each, so that one machine can stand for several.

use crate::Bench;
use anyhow::{Context, bail, ensure};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

/// Quota of a node: half a core.
const PERIOD: u64 = 100_000;
const QUOTA: u64 = 50_000;

/// Seconds that a command takes in a container over new nodes, one in each cgroup.
pub(crate) fn on_nodes(
    bench: &Bench,
    groups: &[Group],
    folder: &Path,
    words: &[&str],
) -> anyhow::Result<f64> {
    let binary = bench.dvs.binary().to_string_lossy().into_owned();
    let result = (|| {
        for (number, group) in (1..).zip(groups) {
            group.time(
                bench,
                folder,
                &[&binary, "node", "start", "--name", &format!("b{number}")],
            )?;
        }
        let run = [&binary, "run", "--nodes", &groups.len().to_string(), "--"];
        groups.first().context("a group")?.time(bench, folder, &[&run, words].concat())
    })();
    let _ = bench.dvs.dvs().args(["node", "stop", "--all", "--force"]).output();
    result
}

/// Where cgroups with a CPU quota can be made.
pub(crate) enum Hierarchy {
    /// Version 1: the mount of the cpu controller.
    V1(PathBuf),
    /// Version 2.
    V2(PathBuf),
}

impl Hierarchy {
    pub(crate) fn find() -> anyhow::Result<Hierarchy> {
        let mounts = std::fs::read_to_string("/proc/self/mounts")?;
        for line in mounts.lines() {
            let fields: Vec<&str> = line.split(' ').collect();
            let (Some(place), Some(kind), Some(options)) =
                (fields.get(1), fields.get(2), fields.get(3))
            else {
                continue;
            };
            if *kind == "cgroup" && options.split(',').any(|option| option == "cpu") {
                return Ok(Hierarchy::V1(place.into()));
            }
            let controllers = std::fs::read_to_string(Path::new(place).join("cgroup.controllers"));
            if *kind == "cgroup2"
                && controllers.is_ok_and(|c| c.split_whitespace().any(|c| c == "cpu"))
            {
                return Ok(Hierarchy::V2(place.into()));
            }
        }
        bail!("no cgroup hierarchy with the cpu controller: nodes cannot be given a quota")
    }

    /// A cgroup for each of so many nodes.
    pub(crate) fn nodes(&self, count: u16) -> anyhow::Result<Vec<Group>> {
        (0..count).map(|index| self.group(index, 1)).collect()
    }

    /// A cgroup for each of so many hosts, which together have the quota of three nodes.
    pub(crate) fn hosts(&self, count: u16) -> anyhow::Result<Vec<Host>> {
        let host = |index| {
            let quota = self.with_quota(index, 3 * QUOTA / u64::from(count))?;
            let meter = match self {
                Hierarchy::V1(root) if !root.join("cpuacct.usage").exists() => {
                    Some(Group::new(&root.with_file_name("cpuacct"), index)?)
                }
                _ => None,
            };
            Ok(Host { quota, meter })
        };
        (0..count).map(host).collect()
    }

    /// A cgroup with the quota of so many nodes.
    pub(crate) fn group(&self, index: u16, nodes: u16) -> anyhow::Result<Group> {
        self.with_quota(index, QUOTA * u64::from(nodes))
    }

    fn with_quota(&self, index: u16, quota: u64) -> anyhow::Result<Group> {
        let root = match self {
            Hierarchy::V1(root) | Hierarchy::V2(root) => root,
        };
        let group = Group::new(root, index)?;
        let write = |name: &str, text: String| {
            let path = group.0.join(name);
            std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
        };
        match self {
            Hierarchy::V1(_) => {
                write("cpu.cfs_period_us", PERIOD.to_string())?;
                write("cpu.cfs_quota_us", quota.to_string())?;
            }
            Hierarchy::V2(root) => {
                let _ = std::fs::write(root.join("cgroup.subtree_control"), "+cpu");
                write("cpu.max", format!("{quota} {PERIOD}"))?;
            }
        }
        Ok(group)
    }
}

/// The cgroups of one host. With version 1, another hierarchy may count its CPU time.
pub(crate) struct Host {
    quota: Group,
    meter: Option<Group>,
}

impl Host {
    /// Its folders as `tests/hosts.sh` takes them. The last one counts CPU time.
    pub(crate) fn folders(&self) -> String {
        let groups = [&self.quota].into_iter().chain(&self.meter);
        Vec::from_iter(groups.map(|group| group.0.display().to_string())).join(" ")
    }
}

/// A cgroup of one node; removed at its end.
pub(crate) struct Group(pub(crate) PathBuf);

impl Group {
    fn new(root: &Path, index: u16) -> anyhow::Result<Group> {
        let folder = root.join(format!("dvs-bench-{}-{index}", std::process::id()));
        std::fs::create_dir(&folder)
            .with_context(|| format!("cannot make {} (root only)", folder.display()))?;
        Ok(Group(folder))
    }

    /// Seconds that a command takes in it.
    pub(crate) fn time(&self, bench: &Bench, folder: &Path, words: &[&str]) -> anyhow::Result<f64> {
        let mut command = bench.dvs.native("sh");
        let script = "echo $$ >\"$1\"/cgroup.procs && shift && exec \"$@\"";
        command.args(["-c", script, "sh"]).arg(&self.0).args(words).current_dir(folder);
        let started = Instant::now();
        let output = command.stdin(Stdio::null()).stdout(Stdio::null()).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}: {}: {errors}", words.join(" "), output.status);
        Ok(started.elapsed().as_secs_f64())
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // What ran in it ends a moment before the kernel lets it go.
        for _ in 0..200 {
            match std::fs::remove_dir(&self.0) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    std::thread::sleep(std::time::Duration::from_millis(10));
                }
                _ => return,
            }
        }
        eprintln!("dvs-bench: cannot remove {}", self.0.display());
    }
}
