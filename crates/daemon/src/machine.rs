//! What the host machine is: kernel, CPUs, memory, as far as this daemon may use them.

use std::path::Path;

/// The machine as this process sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Machine {
    /// Kernel release.
    pub(crate) kernel: String,
    /// CPUs in thousandths: those allowed, and no more than a cgroup's quota.
    pub(crate) millicpus: u32,
    /// Memory in bytes.
    pub(crate) memory: u64,
}

impl Machine {
    /// The load average or the used memory as a percentage of the capacity, whichever is more.
    pub(crate) fn utilisation(&self) -> u64 {
        let read = |path: &str| dvs_sys::text::read(path).unwrap_or_default();
        let load: f64 =
            read("/proc/loadavg").split(' ').next().and_then(|it| it.parse().ok()).unwrap_or(0.0);
        let used =
            self.memory.saturating_sub(memory_field(&read("/proc/meminfo"), "MemAvailable:"));
        ((load * 100_000.0) as u64 / u64::from(self.millicpus))
            .max(used * 100 / self.memory.max(1))
            .min(100)
    }

    /// Looks.
    pub(crate) fn look() -> Self {
        let read = |path: &str| dvs_sys::text::read(path).unwrap_or_default();
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        // available_parallelism knows the affinity mask and cgroup quotas, but rounds these to whole
        // CPUs; a half CPU makes a difference to placement.
        let whole = u32::try_from(cpus).unwrap_or(u32::MAX).saturating_mul(1000);
        let quota = cgroup_quota(&read("/proc/self/cgroup"), Path::new("/sys/fs/cgroup"));
        Machine {
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            millicpus: quota.map_or(whole, |quota| quota.min(whole)).max(1),
            memory: total_memory(&read("/proc/meminfo")),
        }
    }
}

fn total_memory(meminfo: &str) -> u64 {
    memory_field(meminfo, "MemTotal:")
}

fn memory_field(meminfo: &str, name: &str) -> u64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
    let kibibytes: Option<u64> = line.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    kibibytes.unwrap_or(0) * 1024
}

/// The least quota of the process's cgroup and those above it, in thousandths of a CPU.
fn cgroup_quota(own: &str, mounts: &Path) -> Option<u32> {
    let of_line = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let is_v1 = controllers.split(',').any(|name| name == "cpu");
        let mount =
            if is_v1 { &mounts.join("cpu") } else { controllers.is_empty().then_some(mounts)? };
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        groups.filter_map(|group| quota_in(&mount.join(group))).min()
    };
    own.lines().filter_map(of_line).min()
}

fn quota_in(folder: &Path) -> Option<u32> {
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).ok();
    let both = read("cpu.max")
        .or_else(|| Some(read("cpu.cfs_quota_us")? + &read("cpu.cfs_period_us")?))?;
    let mut numbers = both.split_whitespace().map(|number| number.parse().ok());
    thousandths(numbers.next()??, numbers.next()??)
}

fn thousandths(quota: i64, period: i64) -> Option<u32> {
    if quota <= 0 || period <= 0 {
        return None;
    }
    u32::try_from(quota.saturating_mul(1000) / period).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_above_the_own_cgroup_count_in_both_versions() {
        let mounts = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("unit/cpu.max", "250000 100000\n"),
            ("unit/leaf/cpu.max", "max 100000\n"),
            ("cpu/box/cpu.cfs_quota_us", "50000\n"),
            ("cpu/box/cpu.cfs_period_us", "100000\n"),
        ] {
            let path = mounts.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        assert_eq!(cgroup_quota("0::/unit/leaf\n", mounts.path()), Some(2500));
        assert_eq!(cgroup_quota("2:cpu,cpuacct:/box/in\n0::/\n", mounts.path()), Some(500));
        assert_eq!(cgroup_quota("3:pids:/unit\n0::/\n", mounts.path()), None);
    }

    #[test]
    fn numbers_are_read() {
        assert_eq!(total_memory("MemTotal:       24000 kB\nMemFree: 1 kB\n"), 24000 * 1024);
        assert_eq!(total_memory(""), 0);
        assert_eq!(thousandths(50_000, 100_000), Some(500));
        assert_eq!(thousandths(-1, 100_000), None);
        assert_eq!(cgroup_quota("4:cpu,cpuacct:/no/such\n", Path::new("/no")), None);
        let machine = Machine::look();
        assert!(machine.millicpus > 0 && machine.memory > 0 && !machine.kernel.is_empty());
    }
}
