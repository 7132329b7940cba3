//! Whether this node can run an arriving process.

use dvs_checkpoint::{Error, Result};
use dvs_pm::balance::Memory;
use dvs_sys::cpu_features;
use std::path::Path;

impl crate::Personality {
    /// Refuses a process that needs other instructions or more memory than this node has.
    pub(super) fn check_resources(&self, features: &[String], bytes: u64) -> Result<()> {
        if let Some(obstacle) = cpu_features::obstacle(features, &cpu_features::own()) {
            return Err(Error::Unsupported(format!(
                "{obstacle}; dvs migrate --ignore-cpu overrules this"
            )));
        }
        let cgroups = self.migrations.cgroups.get().map_or(&[][..], Vec::as_slice);
        self.migrations.room.wait_for(bytes, || check_memory(bytes, cgroups))
    }

    /// Refuses to save processes that the container's limit could not hold again. A restore duplicates the pages that
    /// forked processes share.
    pub(super) fn check_restorable(&self, bytes: u64) -> Result<()> {
        let cgroups = self.migrations.cgroups.get().into_iter().flatten();
        let limit = cgroups.filter_map(|folder| memory_limit(Path::new(folder))).min();
        let ceiling = *self.migrations.memory_ceiling.lock().unwrap();
        match ceiling.or(limit).filter(|limit| *limit < bytes) {
            Some(limit) => Err(Error::Unsupported(format!(
                "a restore needs {} MiB, because it duplicates the pages that forked processes share, and the limit is {} MiB; {}",
                bytes.div_ceil(1 << 20),
                limit >> 20,
                if ceiling.is_some() {
                    "run it with a higher --total-memory and --memory"
                } else {
                    "raise it with dvs update --memory"
                }
            ))),
            None => Ok(()),
        }
    }

    /// The host's memory or the container's `limit` on this node, whichever has less room.
    pub(crate) fn memory(&self, limit: Option<u64>) -> Memory {
        let [free, total] = ["MemAvailable:", "MemTotal:"].map(|key| host_memory(key).unwrap_or(0));
        let mut cgroups = self.migrations.cgroups.get().into_iter().flatten();
        let limited = limit.and_then(|total| {
            let used = cgroups.find_map(|folder| anonymous(Path::new(folder)))?;
            Some(Memory { free: total.saturating_sub(used), total })
        });
        limited.filter(|it| it.free < free).unwrap_or(Memory { free, total })
    }
}

/// The number after `key` in a file of the kernel.
fn value(path: &Path, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

fn host_memory(key: &str) -> Option<u64> {
    value(Path::new("/proc/meminfo"), key).map(|kib| kib << 10)
}

/// The limit of a cgroup of either version.
fn memory_limit(folder: &Path) -> Option<u64> {
    let limit = |name| value(&folder.join(name), "");
    limit("memory.max").or_else(|| limit("memory.limit_in_bytes"))
}

/// Bytes of anonymous memory in a cgroup of either version.
fn anonymous(folder: &Path) -> Option<u64> {
    let stat = folder.join("memory.stat");
    value(&stat, "anon ").or_else(|| value(&stat, "total_rss "))
}

/// Refuses a process that does not fit into the host's free memory or the container's limit.
fn check_memory(bytes: u64, cgroups: &[String]) -> Result<()> {
    let in_cgroups = cgroups
        .iter()
        .map(Path::new)
        .filter_map(|folder| Some(memory_limit(folder)?.saturating_sub(anonymous(folder)?)));
    match in_cgroups.chain(host_memory("MemAvailable:")).min() {
        Some(free) if free < bytes => Err(Error::Unsupported(format!(
            "it needs {} MiB of memory, and the destination has {} MiB free for the container",
            bytes.div_ceil(1 << 20),
            free >> 20
        ))),
        _ => Ok(()),
    }
}
