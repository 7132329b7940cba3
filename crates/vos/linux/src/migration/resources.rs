//! Whether this node can run an arriving process.

use dvs_checkpoint::{Error, Result};
use dvs_pm::balance::Memory;
use std::path::Path;

/// Prefixes of the flags in `/proc/cpuinfo` for instructions that programs select at start.
const INSTRUCTION_SETS: [&str; 27] = [
    "abm",
    "adx",
    "aes",
    "amx",
    "avx",
    "bmi",
    "clflushopt",
    "clwb",
    "cx16",
    "f16c",
    "fma",
    "fsgsbase",
    "gfni",
    "movbe",
    "movdir",
    "ospke",
    "pclmul",
    "popcnt",
    "rdpid",
    "rdrand",
    "rdseed",
    "rdtscp",
    "sha",
    "ss",
    "vaes",
    "vpclmul",
    "xsave",
];

impl crate::Personality {
    /// Refuses a process that needs other instructions or more memory than this node has.
    pub(super) fn check_resources(&self, features: &[String], bytes: u64) -> Result<()> {
        check_cpu(features, &cpu_features())?;
        let cgroups = self.migrations.cgroups.get().map_or(&[][..], Vec::as_slice);
        self.migrations.room.wait_for(bytes, || check_memory(bytes, cgroups))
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

/// The instruction sets of this node's CPU.
pub(super) fn cpu_features() -> Vec<String> {
    features_in(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default())
}

fn features_in(cpuinfo: &str) -> Vec<String> {
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    // `ss` and `ssbd` are no instruction sets, unlike `sse` and `ssse3`.
    let matters = |flag: &&str| {
        INSTRUCTION_SETS.iter().any(|it| flag.starts_with(it)) && !["ss", "ssbd"].contains(flag)
    };
    flags.split_whitespace().filter(matters).map(str::to_owned).collect()
}

/// Refuses a process that may use instructions that are not in `available`.
fn check_cpu(needed: &[String], available: &[String]) -> Result<()> {
    // No program can use these. They stay in the list, because an earlier release compares them.
    let is_for_programs = |flag: &&str| !["xsaves", "xsaveerptr"].contains(flag);
    let absent = needed.iter().filter(|it| !available.contains(it));
    let missing: Vec<&str> = absent.map(String::as_str).filter(is_for_programs).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(Error::Unsupported(format!(
        "the destination's CPU lacks {}, which the process may use",
        missing.join(", ")
    )))
}

/// The number after `key` in a file of the kernel.
fn value(path: &Path, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

fn host_memory(key: &str) -> Option<u64> {
    value(Path::new("/proc/meminfo"), key).map(|kib| kib << 10)
}

/// Bytes of anonymous memory in a cgroup of either version.
fn anonymous(folder: &Path) -> Option<u64> {
    let stat = folder.join("memory.stat");
    value(&stat, "anon ").or_else(|| value(&stat, "total_rss "))
}

/// Refuses a process that does not fit into the host's free memory or the container's limit.
fn check_memory(bytes: u64, cgroups: &[String]) -> Result<()> {
    let in_cgroups = cgroups.iter().map(Path::new).filter_map(|folder| {
        let limit = |name| value(&folder.join(name), "");
        let limit = limit("memory.max").or_else(|| limit("memory.limit_in_bytes"))?;
        Some(limit.saturating_sub(anonymous(folder)?))
    });
    match in_cgroups.chain(host_memory("MemAvailable:")).min() {
        Some(free) if free < bytes => Err(Error::Unsupported(format!(
            "it needs {} MiB of memory, and the destination has {} MiB free for the container",
            bytes.div_ceil(1 << 20),
            free >> 20
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_instruction_sets_refuse_a_move() {
        let old = features_in("model : 1\nflags\t: fpu sse2 ssse3 avx hypervisor\n");
        let new = features_in("flags\t: fpu ss ssbd xsaves sse2 ssse3 avx avx512f sha_ni ibrs\n");
        assert_eq!(check_cpu(&old, &new), Ok(()));
        let refusal = check_cpu(&new, &old).unwrap_err().to_string();
        assert_eq!(
            refusal,
            "the destination's CPU lacks avx512f, sha_ni, which the process may use"
        );
    }
}
