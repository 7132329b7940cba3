//! The CPU time of placed children and moved processes, for `getrusage`, `times` and what builds on them.

use super::Personality;
use crate::core::Placement;
use crate::core::usage::{Ancestor, MAX_GENERATIONS, Usage};
use crate::migration::history::{Ticks, sum};
use crate::quirks::Quirk;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TICKS_PER_SECOND, TaskStat, TaskStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

const MICROSECONDS_PER_TICK: u64 = 1_000_000 / TICKS_PER_SECOND;
/// How long what was found above a process is taken to be there still: programs are mostly started one
/// after the other by the same one. Pids are not used again in this time, and one that is gone
/// meanwhile is noticed when it matters.
const KNOWN: Duration = Duration::from_millis(200);

/// A process and those above it, as found last.
#[derive(Debug)]
pub(crate) struct Line {
    process: u32,
    since: Instant,
    ancestors: Vec<Ancestor>,
}

/// Whether a process is there, and does not only wait for its parent.
fn lives(ancestor: Ancestor) -> bool {
    TaskStat::read(ancestor.process)
        .is_ok_and(|stat| stat.started == ancestor.started && stat.state != b'Z')
}

impl Personality {
    /// A caller with this parent has become a ghost: who is above it, for the time when its program has
    /// ended.
    pub(crate) fn note_ancestors(self: &Arc<Self>, pid: u32, placement: Placement, parent: u32) {
        let mut line = self.line.lock().unwrap();
        let known =
            line.take().filter(|line| line.process == parent && line.since.elapsed() < KNOWN);
        let mut stopwatches = Vec::new();
        let known = known.unwrap_or_else(|| Line {
            process: parent,
            since: Instant::now(),
            ancestors: self.from(parent, &mut stopwatches),
        });
        let ancestors = known.ancestors.clone();
        *line = Some(known);
        drop(line);
        if let Some(ghost) = self.ghosts.lock().unwrap().by_placement(placement, pid) {
            ghost.ancestors = Some(ancestors);
        }
        stopwatches.into_iter().for_each(|process| self.follow_stopwatch(process));
    }

    fn ancestors(&self, process: u32) -> Vec<Ancestor> {
        TaskStat::read(process)
            .map_or_else(|_| Vec::new(), |stat| self.from(stat.parent, &mut Vec::new()))
    }

    /// A process and all above it, in the container. Those that are a `time` are added to `stopwatches`.
    fn from(&self, process: u32, stopwatches: &mut Vec<u32>) -> Vec<Ancestor> {
        let mut ancestors = Vec::new();
        let mut process = process;
        while ancestors.len() < MAX_GENERATIONS
            && (process != self.init || self.init_is_program())
            && process != self.launcher.process()
            && let Ok(stat) = TaskStat::read(process)
        {
            ancestors.push(Ancestor { process, started: stat.started });
            let name = stat.name.split(|byte| *byte == 0).next().unwrap_or_default();
            stopwatches.extend(Quirk::Stopwatch.applies_to(name).then_some(process));
            process = stat.parent;
        }
        ancestors
    }

    /// A placed program has ended and used this; once.
    pub(crate) fn account(&self, placement: Placement, usage: Usage) {
        let pid = self.home.lock().unwrap().pid(placement);
        let Some(pid) = pid else { return };
        let (ancestors, process) = {
            let mut ghosts = self.ghosts.lock().unwrap();
            let Some(ghost) = ghosts.by_placement(placement, pid) else { return };
            // Empty from now on: the other node may tell once more.
            (ghost.ancestors.replace(Vec::new()), ghost.process)
        };
        // It ended before anybody had looked.
        let ancestors = ancestors.unwrap_or_else(|| self.ancestors(process));
        self.accounts.lock().unwrap().add(ancestors, usage, lives);
    }

    /// What ended programs used that were placed from here and belong to this process.
    pub(crate) fn used_elsewhere(&self, process: u32) -> Usage {
        let Ok(TaskStat { started, .. }) = TaskStat::read(process) else { return Usage::default() };
        self.accounts.lock().unwrap().below(Ancestor { process, started }, lives)
    }

    /// The same for a placed program that has ended.
    pub(crate) fn close_account(&self, process: u32) -> Usage {
        self.accounts.lock().unwrap().close(process, lives)
    }

    /// Lets the call go on if the kernel has counted everything.
    pub(crate) fn usage_at_once(&self, call: &Notification) -> bool {
        let native = self.migrations.histories.is_empty()
            && (is_own(call) || self.accounts.lock().unwrap().is_empty());
        if native {
            let _ = self.listener.proceed(call.id);
        }
        native
    }

    /// Answers `getrusage` and `times` with what the kernel counts and what was used elsewhere. What the kernel does not
    /// show from outside, such as transfers, is 0 then.
    pub(crate) fn usage(&self, call: &Notification) {
        let answer = TaskStatus::read(call.pid).ok().and_then(|status| {
            let (used, history) = (
                self.used_elsewhere(status.process),
                self.migrations.histories.get(status.process),
            );
            if history.is_none() && (is_own(call) || used == Usage::default()) {
                return None;
            }
            let (history, mut stat) =
                (history.unwrap_or_default(), TaskStat::read(status.process).ok()?);
            (stat.cpu, stat.children_cpu) =
                (sum(stat.cpu, history.own), sum(stat.children_cpu, history.children));
            if i64::from(call.number) == libc::SYS_times {
                let value = task::ticks_now();
                let words = times(&stat, used);
                // Without room for them the call gives the time alone.
                let written = call.arguments[0] == 0 || write(call, call.arguments[0], &words);
                return written.then_some(value);
            }
            let words = match call.arguments[0] as i32 {
                libc::RUSAGE_CHILDREN => children(&stat, used),
                libc::RUSAGE_SELF => own(stat.cpu, status.process),
                libc::RUSAGE_THREAD => {
                    let earlier = history.threads.get(status.ns_thread.last()?)?;
                    own(sum(TaskStat::of_thread(call.pid).ok()?.cpu, *earlier), status.process)
                }
                _ => return None,
            };
            write(call, call.arguments[1], &words).then_some(0)
        });
        // Whatever is not as it should be, the kernel says so better.
        let _ = match answer {
            Some(value) => self.listener.answer(call.id, value),
            None => self.listener.proceed(call.id),
        };
    }
}

/// Whether a call asks only for the caller's own usage.
fn is_own(call: &Notification) -> bool {
    i64::from(call.number) == libc::SYS_getrusage
        && call.arguments[0] as i32 != libc::RUSAGE_CHILDREN
}

/// `struct rusage` with these times, and the peak memory of a process.
fn own(cpu: Ticks, process: u32) -> [u64; 18] {
    let status =
        String::from_utf8_lossy(&task::text(process, "status").unwrap_or_default()).into_owned();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
    let mut words = [0; 18];
    for (time, ticks) in words.chunks_mut(2).zip([cpu.0, cpu.1]) {
        time.copy_from_slice(&[
            ticks / TICKS_PER_SECOND,
            ticks % TICKS_PER_SECOND * MICROSECONDS_PER_TICK,
        ]);
    }
    words[4] = peak.unwrap_or(0);
    words
}

fn write(call: &Notification, address: u64, words: &[u64]) -> bool {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    task::write_memory(call.pid, address, &bytes).is_ok()
}

/// `struct tms`.
fn times(stat: &TaskStat, used: Usage) -> [u64; 4] {
    let more = |microseconds: u64| microseconds / MICROSECONDS_PER_TICK;
    let (user, system) = stat.children_cpu;
    [stat.cpu.0, stat.cpu.1, user + more(used.cpu.0), system + more(used.cpu.1)]
}

/// `struct rusage` of the children.
fn children(stat: &TaskStat, used: Usage) -> [u64; 18] {
    let time = |ticks: u64, more: u64| {
        let microseconds = ticks.saturating_mul(MICROSECONDS_PER_TICK).saturating_add(more);
        (microseconds / 1_000_000, microseconds % 1_000_000)
    };
    let mut words = [0; 18];
    (words[0], words[1]) = time(stat.children_cpu.0, used.cpu.0);
    (words[2], words[3]) = time(stat.children_cpu.1, used.cpu.1);
    words[4] = used.max_resident;
    (words[8], words[9]) = stat.children_faults;
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat() -> TaskStat {
        let line = b"1 (x) S 2 0 0 0 -1 0 0 7 0 8 50 60 150 25 20 0 1 0 99 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 17 0 0 0";
        TaskStat::parse(line).unwrap()
    }

    #[test]
    fn what_was_used_elsewhere_is_added() {
        let used = Usage { cpu: (600_000, 20_000), max_resident: 1234 };
        assert_eq!(times(&stat(), used), [50, 60, 210, 27]);
        let words = children(&stat(), used);
        assert_eq!(words[..5], [2, 100_000, 0, 270_000, 1234]);
        assert_eq!(words[8..10], [7, 8]);
        assert_eq!(size_of_val(&words), size_of::<libc::rusage>());
        assert_eq!(size_of_val(&times(&stat(), used)), size_of::<libc::tms>());
    }
}
