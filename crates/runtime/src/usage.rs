//! What a part uses: summed over its processes from `/proc`, so that it needs no cgroup and costs
//! nothing while nobody asks.

use dvs_api::manage::Usage;
use dvs_container::{Container, InitRole};
use dvs_sys::task::TaskStat;
use std::path::Path;

/// Most processes looked at.
const MAX_PROCESSES: usize = 16_384;
/// Microseconds of one tick of `/proc/PID/stat` (`USER_HZ` is 100 on every architecture of ours).
const TICK: u64 = 10_000;
/// Bytes of a page.
const PAGE: u64 = 4096;

/// What one process has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Share {
    /// With that of the children it has waited for: so what is used does not vanish with a process.
    cpu_ticks: u64,
    resident: u64,
    read: u64,
    written: u64,
    /// Its process group; `None`: it is gone.
    group: Option<u32>,
}

/// Sums up a container.
pub(crate) fn of(container: &Container) -> Usage {
    let memory_limit = crate::limits::memory(&container.cgroups);
    let mut usage = Usage { memory_limit, ..Usage::default() };
    let processes = processes(container);
    usage.processes = u32::try_from(processes.len()).unwrap_or(u32::MAX);
    let our_group = share(container.launcher_pid).group;
    // The launcher has waited for the programs that were started from outside.
    for process in processes.into_iter().chain([container.launcher_pid]).take(MAX_PROCESSES) {
        let share = share(process);
        if process != container.launcher_pid && share.group.is_some() && share.group == our_group {
            // A helper, or a placeholder of a process that its own node counts.
            usage.processes -= 1;
            continue;
        }
        usage.cpu_microseconds += share.cpu_ticks * TICK;
        if process != container.launcher_pid {
            usage.memory += share.resident;
        }
        usage.read += share.read;
        usage.written += share.written;
    }
    // Unlike the sum, a cgroup includes processes that nobody waited for.
    let accounted = container.cgroups.iter().find_map(|folder| cgroup_cpu(Path::new(folder)));
    Usage { cpu_microseconds: accounted.unwrap_or(usage.cpu_microseconds), ..usage }
}

/// CPU time in microseconds, if this cgroup accounts for it (v1, then v2).
fn cgroup_cpu(folder: &Path) -> Option<u64> {
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).ok();
    match read("cpuacct.usage") {
        Some(nanoseconds) => nanoseconds.trim().parse::<u64>().ok().map(|it| it / 1000),
        None => Some(field(&read("cpu.stat")?, "usage_usec")).filter(|it| *it > 0),
    }
}

/// Pids outside. Pid 1 counts only if it is the first program.
fn processes(container: &Container) -> Vec<u32> {
    let is_program = |pid: &u32| {
        *pid != container.launcher_pid
            && (*pid != container.init || container.init_role == InitRole::Program)
    };
    for folder in &container.cgroups {
        if let Ok(text) = std::fs::read_to_string(Path::new(folder).join("cgroup.procs")) {
            let pids = text.lines().filter_map(|line| line.trim().parse().ok());
            return pids.filter(is_program).collect();
        }
    }
    let all = dvs_container::pids::for_listing(container.init, container.launcher_pid);
    all.into_iter().map(|(outside, _)| outside).filter(is_program).collect()
}

fn share(process: u32) -> Share {
    let read = |name: &str| dvs_sys::guest_file::read_to_string(process, name);
    let stat = std::fs::read(format!("/proc/{process}/stat")).unwrap_or_default();
    let statm = read("statm").unwrap_or_default();
    // Another user's may not be read; root's daemon may.
    let io = read("io").unwrap_or_default();
    let resident = statm.split_whitespace().nth(1).and_then(|word| word.parse().ok());
    Share {
        cpu_ticks: cpu_ticks(&stat),
        resident: resident.unwrap_or(0_u64) * PAGE,
        read: field(&io, "read_bytes:"),
        written: field(&io, "write_bytes:"),
        group: TaskStat::parse(&stat).map(|stat| stat.group),
    }
}

/// utime, stime, cutime and cstime of `/proc/PID/stat` (proc(5)): behind the name, which may hold
/// anything.
fn cpu_ticks(stat: &[u8]) -> u64 {
    let Some(end) = stat.iter().rposition(|byte| *byte == b')') else { return 0 };
    let rest = String::from_utf8_lossy(stat.get(end + 1..).unwrap_or_default());
    rest.split_whitespace().skip(11).take(4).filter_map(|word| word.parse::<u64>().ok()).sum()
}

fn field(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|value| value.trim().parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read() {
        let stat = b"7 (a) b) S 1 2 3 4 5 6 7 8 9 10 11 22 33 44 20 0 1 0 99";
        assert_eq!(cpu_ticks(stat), 11 + 22 + 33 + 44);
        assert_eq!(cpu_ticks(b""), 0);
        assert_eq!(field("rchar: 1\nread_bytes: 77\n", "read_bytes:"), 77);
        assert_eq!(field("", "read_bytes:"), 0);
        let own = share(std::process::id());
        assert!(own.resident > 0);
        assert_eq!(share(u32::MAX), Share::default());
    }
}
