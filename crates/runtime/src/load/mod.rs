//! How loaded this node is by one container: its runnable tasks, told to the process manager and to
//! the own personality.
//!
//! The kernel gives no event for a change of load, so it is looked at: often while programs come and
//! go, and less and less while nothing changes. An end of a program that was started here is such an
//! event and brings the next look forward.

pub(crate) mod external;

use crate::process_manager::ManagerClient;
use dvs_linux::Personality;
use dvs_sys::task::{self, TaskStat};
use external::Rivals;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Time between two looks while something changes. (What was started since is counted by who starts it.)
const SHORTEST: Duration = Duration::from_millis(100);
/// The same while no CPU is idle, because sampling then takes its time from programs.
const SHORTEST_WHILE_BUSY: Duration = Duration::from_millis(300);
/// Time between two looks while nothing does.
const LONGEST: Duration = Duration::from_millis(800);
/// So many looks of the longest pause a container without a running task is only asked whether programs
/// came or went: that costs a hundredth of counting its tasks. What begins to work by fork alone is so
/// seen within ten seconds.
const RESTS: u32 = 12;
/// Most tasks looked at; more are taken as one more runnable task each 8, which is load enough.
const MAX_TASKS: usize = 4096;

/// Looks at the load until it is stopped.
pub(crate) struct LoadMeter {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    stopped: bool,
    kicked: bool,
    /// The container's own limit, in thousandths of a CPU.
    limit: Option<u32>,
}

/// What is looked at.
pub(crate) struct Subject {
    /// Cgroup folders of the container.
    pub(crate) cgroups: Vec<String>,
    /// Pid 1 and launcher, where there is no cgroup.
    pub(crate) processes: (u32, u32),
    /// The node's CPUs, thousandths.
    pub(crate) millicpus: u32,
    /// While this file exists the node takes no new programs: it reports no CPUs.
    pub(crate) drain_marker: Option<PathBuf>,
    /// This node.
    pub(crate) node: u16,
}

impl LoadMeter {
    /// Starts looking.
    ///
    /// # Errors
    /// When there is no thread.
    pub(crate) fn start(
        subject: Subject,
        rivals: Rivals,
        limit: Option<u32>,
        personality: Weak<Personality>,
        manager: Arc<ManagerClient>,
    ) -> std::io::Result<Arc<LoadMeter>> {
        let state = Mutex::new(State { limit, ..State::default() });
        let meter = Arc::new(LoadMeter { state, changed: Condvar::new() });
        let own = Arc::clone(&meter);
        std::thread::Builder::new()
            .name("load".into())
            .spawn(move || own.run(&subject, rivals, &personality, &manager))?;
        Ok(meter)
    }

    /// Something happened: look soon.
    pub(crate) fn kick(&self) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if !std::mem::replace(&mut state.kicked, true) {
            drop(state);
            self.changed.notify_one();
        }
    }

    /// The container may use so many thousandths of a CPU from now on.
    pub(crate) fn limit(&self, millicpus: u32) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).limit = Some(millicpus);
        self.kick();
    }

    /// Looks no more.
    pub(crate) fn stop(&self) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).stopped = true;
        self.changed.notify_one();
    }

    fn run(
        &self,
        subject: &Subject,
        mut rivals: Rivals,
        personality: &Weak<Personality>,
        manager: &ManagerClient,
    ) {
        let (mut shortest, mut pause) = (SHORTEST, SHORTEST);
        let (mut seen, mut told_rivals) = (None, 0);
        let mut rests = 0;
        loop {
            let kicked = match self.pause(shortest, pause) {
                Pause::Stopped => return,
                Pause::Kicked => true,
                Pause::Over => false,
            };
            let Some(personality) = personality.upgrade() else { return };
            let counts = personality.statistics();
            let activity =
                counts.received + counts.stayed.values().chain(counts.placed.values()).sum::<u64>();
            let drained = subject.drain_marker.as_deref().is_some_and(Path::exists);
            let limit = self.state.lock().unwrap_or_else(PoisonError::into_inner).limit;
            let millicpus =
                if drained { 0 } else { subject.millicpus.min(limit.unwrap_or(u32::MAX)) };
            let still = seen == Some((0, millicpus, activity));
            if still && !kicked && pause == LONGEST && rests < RESTS {
                rests += 1;
                continue;
            }
            rests = 0;
            let load = rivals.load(subject.runnable(), millicpus);
            personality.node_load(subject.node, load);
            // Who hears of an end takes it out of the last report, even of one that was without it: so another follows.
            let now = (!kicked).then_some((load.runnable, millicpus, activity));
            let changed = std::mem::replace(&mut seen, now) != now || kicked;
            let is_busy = load.runnable > 0 && load.runnable >= millicpus.div_ceil(1000);
            shortest = if is_busy { SHORTEST_WHILE_BUSY } else { SHORTEST };
            // Rivals are no reason to look often: an idle container stays cheap on a busy host.
            pause = if changed { shortest } else { (pause * 2).min(LONGEST) };
            if std::mem::replace(&mut told_rivals, load.rivals) != load.rivals || changed {
                manager.report(load);
            }
        }
    }

    /// Waits. A kick shortens a long wait to the shortest, but no further, so that a thousand ends in a
    /// moment are one look.
    fn pause(&self, shortest: Duration, time: Duration) -> Pause {
        let begun = Instant::now();
        let wait = |state, time: Duration, wanted: fn(&mut State) -> bool| {
            let waited = self.changed.wait_timeout_while(state, time, wanted);
            waited.unwrap_or_else(PoisonError::into_inner).0
        };
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let state = wait(state, time, |state| !state.stopped && !state.kicked);
        let rest = shortest.min(time).saturating_sub(begun.elapsed());
        let mut state = wait(state, rest, |state| !state.stopped);
        let kicked = std::mem::take(&mut state.kicked);
        match state.stopped {
            true => Pause::Stopped,
            false if kicked => Pause::Kicked,
            false => Pause::Over,
        }
    }
}

/// How a wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    Over,
    Kicked,
    Stopped,
}

impl Subject {
    /// Tasks that run or want to.
    fn runnable(&self) -> u32 {
        let Some(tasks) = self.listed() else {
            return running_below(&[self.processes.0, self.processes.1]);
        };
        let beyond = tasks.len().saturating_sub(MAX_TASKS) / 8;
        let count = tasks.iter().take(MAX_TASKS).filter(|task| runs(**task)).count() + beyond;
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// The tasks of the container's cgroup, if it has one.
    fn listed(&self) -> Option<Vec<u32>> {
        // v1 and v2 in turn.
        let mut files = self.cgroups.iter().flat_map(|folder| {
            ["tasks", "cgroup.threads"].map(|name| Path::new(folder).join(name))
        });
        let text = files.find_map(|path| std::fs::read_to_string(path).ok())?;
        Some(text.lines().filter_map(|line| line.trim().parse().ok()).collect())
    }
}

fn runs(task: u32) -> bool {
    TaskStat::read(task).is_ok_and(|stat| stat.state == b'R')
}

/// How many threads of these processes and their descendants run or want to, by the kernel's lists of
/// children: the cost is that of the container, not of the whole machine, and two small files for
/// nearly every process.
fn running_below(roots: &[u32]) -> u32 {
    let mut running = 0;
    let mut seen = BTreeSet::new();
    let mut open: Vec<u32> = roots.to_vec();
    while let Some(process) = open.pop() {
        if seen.len() >= MAX_TASKS {
            return running + u32::try_from(open.len() / 8).unwrap_or(u32::MAX);
        }
        let Ok(stat) = TaskStat::read(process) else { continue };
        if !seen.insert(process) {
            continue;
        }
        let threads = if stat.threads == 1 { vec![process] } else { threads_of(process) };
        for thread in threads {
            running += u32::from(if thread == process { stat.state == b'R' } else { runs(thread) });
            let children = task::text(process, &format!("task/{thread}/children"));
            let children = String::from_utf8(children.unwrap_or_default()).unwrap_or_default();
            open.extend(children.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
        }
    }
    running
}

fn threads_of(process: u32) -> Vec<u32> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten();
    let number = |task: std::fs::DirEntry| task.file_name().to_str()?.parse().ok();
    tasks.flatten().filter_map(number).take(MAX_TASKS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_threads_are_counted() {
        let own = std::process::id();
        // No cgroup: the processes are those of a container whose launcher and pid 1 are this one.
        let subject = Subject {
            cgroups: vec![],
            processes: (own, own),
            millicpus: 1000,
            drain_marker: None,
            node: 1,
        };
        // This thread runs while it counts; a child that does so, too, makes it one more. It says when it is loaded:
        // until then it may wait for the disk.
        let mut child = std::process::Command::new("sh")
            .args(["-c", "echo; while :; do :; done"])
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        let (below, all) = (running_below(&[child.id()]), subject.runnable());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(below, 1);
        assert!(all >= 2, "{all}");
    }

    #[test]
    fn a_stopped_meter_ends() {
        let meter = LoadMeter { state: Mutex::default(), changed: Condvar::new() };
        std::thread::scope(|scope| {
            scope.spawn(|| while meter.pause(SHORTEST, LONGEST) != Pause::Stopped {});
            meter.kick();
            meter.stop();
        });
    }

    #[test]
    fn a_kick_ends_a_long_wait_once() {
        let meter = LoadMeter { state: Mutex::default(), changed: Condvar::new() };
        meter.kick();
        meter.kick();
        assert_eq!(meter.pause(SHORTEST, Duration::from_secs(600)), Pause::Kicked);
        assert_eq!(meter.pause(SHORTEST, Duration::from_millis(1)), Pause::Over);
    }
}
