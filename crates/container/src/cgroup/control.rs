//! Measures and steers the cgroups of a running container, for limits that change many times a second.

use std::io;
use std::path::{Path, PathBuf};

/// The default of `cpu.shares` (v1) and of `cpu.weight` (v2).
const DEFAULT_WEIGHTS: (u64, u64) = (1024, 100);
/// The largest `cpu.weight`.
const MAX_WEIGHT: u64 = 10_000;

/// The cgroup folders of one container, v1 or v2.
#[derive(Debug, Clone, Copy)]
pub struct Control<'a>(pub &'a [String]);

impl Control<'_> {
    /// Microseconds of CPU time used, and the number of periods in which the limit was reached.
    #[must_use]
    pub fn cpu(self) -> Option<(u64, u64)> {
        let throttled = self.number("cpu.stat", "nr_throttled ")?;
        let v1 = self.number("cpuacct.usage", "").map(|nanoseconds| nanoseconds / 1000);
        Some((v1.or_else(|| self.number("cpu.stat", "usage_usec "))?, throttled))
    }

    /// Tasks, and the number of forks that the limit has refused.
    #[must_use]
    pub fn tasks(self) -> Option<(u64, u64)> {
        Some((self.number("pids.current", "")?, self.number("pids.events", "max ")?))
    }

    /// Bytes of memory without the page cache, which the kernel can reclaim. While a program waits for memory, nothing
    /// more can be reclaimed, so the cache counts too.
    #[must_use]
    pub fn memory(self) -> Option<u64> {
        let charged = self.number("memory.usage_in_bytes", "");
        let charged = charged.or_else(|| self.number("memory.current", ""))?;
        if self.number("memory.oom_control", "under_oom ") == Some(1) {
            return Some(charged);
        }
        let stat = self.read("memory.stat")?;
        let cache = ["inactive_file ", "active_file "].map(|key| value(&stat, key).unwrap_or(0));
        Some(charged.saturating_sub(cache.iter().sum()))
    }

    /// Limits memory to `bytes`. With `may_grow_to`, a program that needs more waits instead of being killed.
    ///
    /// # Errors
    /// `EBUSY` under v1 if the container uses more.
    pub fn limit_memory(self, bytes: u64, may_grow_to: Option<u64>) -> io::Result<()> {
        let Some(file) = self.find("memory.limit_in_bytes") else {
            let high = may_grow_to.map_or("max".to_owned(), |_| bytes.to_string());
            self.write("memory.max", may_grow_to.unwrap_or(bytes))?;
            self.write("memory.high", high)?;
            return self.follow_with_swap("memory.max");
        };
        // The killer is switched on last, so that a waiting program first sees a higher limit.
        if may_grow_to.is_some() {
            self.write("memory.oom_control", 1)?;
        }
        super::swap::lift(file.parent().unwrap_or(&file))?;
        std::fs::write(&file, bytes.to_string())
            .and(self.follow_with_swap("memory.limit_in_bytes"))?;
        self.write("memory.oom_control", u8::from(may_grow_to.is_some()))
    }

    /// Sets the weight against other containers, on docker's scale.
    ///
    /// # Errors
    /// `NotFound` without a CPU controller.
    pub fn weigh(self, shares: u32) -> io::Result<()> {
        if self.find("cpu.shares").is_some() {
            return self.write("cpu.shares", shares);
        }
        let weight = u64::from(shares) * DEFAULT_WEIGHTS.1 / DEFAULT_WEIGHTS.0;
        self.write("cpu.weight", weight.clamp(1, MAX_WEIGHT))
    }

    fn follow_with_swap(self, limit: &str) -> io::Result<()> {
        let file = self.find(limit).ok_or(io::ErrorKind::NotFound)?;
        file.parent().map_or(Ok(()), super::swap::follow_memory_limit)
    }

    fn find(self, name: &str) -> Option<PathBuf> {
        self.0.iter().map(|folder| Path::new(folder).join(name)).find(|file| file.exists())
    }

    fn read(self, name: &str) -> Option<String> {
        std::fs::read_to_string(self.find(name)?).ok()
    }

    fn number(self, name: &str, key: &str) -> Option<u64> {
        value(&self.read(name)?, key)
    }

    fn write(self, name: &str, value: impl std::fmt::Display) -> io::Result<()> {
        std::fs::write(self.find(name).ok_or(io::ErrorKind::NotFound)?, value.to_string())
    }
}

fn value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_cgroup_v2_are_read_and_written() {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("cpu.stat", "usage_usec 70\nnr_periods 9\nnr_throttled 3\n"),
            ("cpu.weight", ""),
            ("memory.current", "1000\n"),
            ("memory.stat", "anon 600\ninactive_file 100\nactive_file 200\n"),
            ("memory.max", ""),
            ("memory.high", ""),
        ] {
            std::fs::write(folder.path().join(name), text).unwrap();
        }
        let folders = [folder.path().display().to_string()];
        let control = Control(&folders);
        assert_eq!((control.cpu(), control.memory()), (Some((70, 3)), Some(700)));
        assert_eq!(control.tasks(), None);
        let limits = || ["memory.high", "memory.max"].map(|name| control.read(name).unwrap());
        control.limit_memory(4096, Some(8192)).unwrap();
        assert_eq!(limits(), ["4096", "8192"]);
        control.limit_memory(4096, None).unwrap();
        assert_eq!(limits(), ["max", "4096"]);
        for (shares, weight) in [(2, 1), (512, 50), (1024, 100), (262_144, 10_000)] {
            control.weigh(shares).unwrap();
            assert_eq!(control.number("cpu.weight", ""), Some(weight));
        }
    }
}
