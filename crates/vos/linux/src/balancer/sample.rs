//! Measures the processes of this node.

use crate::Personality;
use dvs_pm::balance::{Process, Sample};
use dvs_sys::task::{self, TICKS_PER_SECOND, TaskStat};
use std::collections::HashSet;

/// Most processes in a sample. Running ones are preferred, then large ones.
const MAX_PROCESSES: usize = 2048;

/// The online CPUs of this host, in thousandths.
pub(super) fn host_millicpus() -> u32 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    // The first such line is the sum.
    stat.lines().filter(|line| line.starts_with("cpu")).skip(1).map(|_| 1000).sum()
}

/// The sum of the numbers after these keys in a file of `/proc/PID`.
fn sum(text: &[u8], keys: &[&str]) -> u64 {
    let value = |line: &str| {
        let rest = keys.iter().find_map(|key| line.strip_prefix(key))?;
        rest.split_whitespace().next()?.parse::<u64>().ok()
    };
    String::from_utf8_lossy(text).lines().filter_map(value).sum()
}

fn measure(process: u32, pid: u32, stat: &TaskStat) -> Process {
    let [status, io] = ["status", "io"].map(|file| task::text(process, file).unwrap_or_default());
    let runs = |thread: &u32| TaskStat::read(*thread).is_ok_and(|it| it.state == b'R');
    let running = match stat.threads {
        1 => usize::from(stat.state == b'R'),
        _ => task::threads(process).filter(runs).count(),
    };
    Process {
        pid,
        running: u32::try_from(running).unwrap_or(u32::MAX),
        user_time: stat.cpu.0 * 1000 / TICKS_PER_SECOND,
        calls: sum(&io, &["syscr:", "syscw:"]) + sum(&status, &["voluntary_ctxt_switches:"]),
        bytes: sum(&status, &["RssAnon:", "VmSwap:"]) << 10,
        has_children: false,
    }
}

impl Personality {
    /// Measures this node for the balancer. Ghosts count only as children.
    pub(crate) fn sample(&self, memory_limit: Option<u64>) -> Sample {
        let stat = |(process, pid)| Some((process, pid, TaskStat::read(process).ok()?));
        let all: Vec<_> =
            self.launcher.processes_for_listing().into_iter().filter_map(stat).collect();
        let parents: HashSet<u32> = all.iter().map(|(.., stat)| stat.parent).collect();
        let is_program = |process: u32, pid: u32| {
            let is_ghost = self.ghosts.lock().unwrap().get(pid).is_some();
            let is_copy = self.migrations.is_arriving(pid);
            !self.is_builtin_init(pid)
                && !is_ghost
                && !is_copy
                && !self.is_placeholder(pid, process)
        };
        let programs = all.iter().filter(|(process, pid, _)| is_program(*process, *pid));
        let mut processes: Vec<Process> = programs
            .map(|(process, pid, stat)| Process {
                // Like a parent, pid 1 is load that cannot move.
                has_children: parents.contains(process) || *pid == 1,
                ..measure(*process, *pid, stat)
            })
            .collect();
        processes.sort_by_key(|it| std::cmp::Reverse((it.running, it.bytes)));
        processes.truncate(MAX_PROCESSES);
        Sample { host_millicpus: host_millicpus(), memory: self.memory(memory_limit), processes }
    }
}
