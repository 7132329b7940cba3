//! The start time and CPU usage of restored processes. The kernel counts both anew, and cannot be told otherwise.
//!
//! `getrusage`, `times`, `/proc/PID/stat` and `dvs ps` add what is recorded here. All values are in clock ticks.

use crate::Personality;
use crate::messages::{Answer, Manner};
use dvs_checkpoint::Image;
use dvs_container::view::{Asker, Look, Object, Question, Seen};
use dvs_sys::task::{self, TICKS_PER_SECOND, TaskStat, TaskStatus};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Mutex;

/// User and system time.
pub(crate) type Ticks = (u64, u64);

/// In an image, the totals of a process. On a node, what its kernel has not counted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// By the container's clock.
    pub(crate) started: u64,
    pub(crate) own: Ticks,
    pub(crate) children: Ticks,
    /// By thread id inside the container.
    pub(crate) threads: HashMap<u32, Ticks>,
}

/// By pid outside, with the kernel's start time.
#[derive(Default)]
pub(crate) struct Histories(Mutex<HashMap<u32, (u64, History)>>);

/// The start times that the container sees, by pid outside and the kernel's start time.
pub(super) type StartTimes = HashMap<(u32, u64), u64>;

pub(crate) fn sum(one: Ticks, other: Ticks) -> Ticks {
    (one.0.saturating_add(other.0), one.1.saturating_add(other.1))
}

fn difference(one: Ticks, other: Ticks) -> Ticks {
    (one.0.saturating_sub(other.0), one.1.saturating_sub(other.1))
}

/// The id inside the container and the usage of each thread.
fn threads(process: u32) -> impl Iterator<Item = (u32, Ticks)> {
    task::threads(process).filter_map(|thread| {
        Some((
            *TaskStatus::read(thread).ok()?.ns_thread.last()?,
            TaskStat::of_thread(thread).ok()?.cpu,
        ))
    })
}

impl Histories {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().unwrap().is_empty()
    }

    pub(crate) fn get(&self, process: u32) -> Option<History> {
        let (started, history) = self.0.lock().unwrap().get(&process).cloned()?;
        TaskStat::read(process).is_ok_and(|it| it.started == started).then_some(history)
    }
}

impl Personality {
    /// Adds the start times of a tree that are not known yet. Each takes a call to the launcher.
    pub(super) fn read_start_times(&self, root: u32, known: &mut StartTimes) {
        let ask = |process| {
            let object = Object::named(self.pid_inside(process)?, b"stat")?;
            let look = Look { object, question: Question::Read, asker: Asker::default() };
            let Answer::Seen(Ok(Seen::Bytes(text))) =
                self.answer_look(&look, Manner { past_ghost: false, mended: false })
            else {
                return None;
            };
            Some(TaskStat::parse(&text.0)?.started)
        };
        for process in task::descendants(vec![root]) {
            if let Ok(stat) = TaskStat::read(process)
                && !known.contains_key(&(process, stat.started))
                && let Some(started) = self
                    .migrations
                    .histories
                    .get(process)
                    .map(|it| it.started)
                    .or_else(|| ask(process))
            {
                known.insert((process, stat.started), started);
            }
        }
    }

    /// The usage of a process's children, with those that were placed elsewhere.
    fn children_ticks(&self, process: u32, stat: &TaskStat) -> Ticks {
        let ticks = |microseconds: u64| microseconds.div_ceil(1_000_000 / TICKS_PER_SECOND);
        let (user, system) = self.used_elsewhere(process).cpu;
        sum(stat.children_cpu, (ticks(user), ticks(system)))
    }

    /// Stores the history of a frozen tree in its image.
    pub(super) fn save_history(&self, root: u32, mut start_times: StartTimes, image: &mut Image) {
        self.read_start_times(root, &mut start_times);
        let describe = |process| {
            let (stat, earlier) =
                (TaskStat::read(process).ok()?, self.migrations.histories.get(process));
            // The kernel has shown the process fractions of a tick, so round up.
            let unused = |cpu: Ticks| if cpu == (0, 0) { cpu } else { (1, 1) };
            let earlier = earlier.unwrap_or(History {
                own: (1, 1),
                children: unused(stat.children_cpu),
                ..History::default()
            });
            let total =
                |(id, cpu)| (id, sum(cpu, earlier.threads.get(&id).copied().unwrap_or((1, 1))));
            let history = History {
                started: *start_times.get(&(process, stat.started))?,
                own: sum(stat.cpu, earlier.own),
                children: sum(self.children_ticks(process, &stat), earlier.children),
                threads: threads(process).map(total).collect(),
            };
            Some((self.pid_inside(process)?, history))
        };
        let all: HashMap<u32, History> =
            task::descendants(vec![root]).filter_map(describe).collect();
        image.annotate(postcard::to_stdvec(&all).unwrap_or_default());
    }

    /// Records the history of a restored tree that has not run yet. `annotation` is that of its image.
    pub(super) fn restore_history(&self, root: u32, annotation: &[u8]) {
        let Ok(mut all) = postcard::from_bytes::<HashMap<u32, History>>(annotation) else { return };
        all.keys().for_each(|pid| self.view.forget_standing(*pid));
        let uncounted = |process| {
            let (mut history, stat) =
                (all.remove(&self.pid_inside(process)?)?, TaskStat::read(process).ok()?);
            history.own = difference(history.own, stat.cpu);
            history.children = difference(history.children, self.children_ticks(process, &stat));
            for (id, cpu) in threads(process) {
                history.threads.entry(id).and_modify(|total| *total = difference(*total, cpu));
            }
            Some((process, (stat.started, history)))
        };
        let new = Vec::from_iter(task::descendants(vec![root]).filter_map(uncounted));
        let mut known = self.migrations.histories.0.lock().unwrap();
        known.retain(|process, (started, _)| {
            TaskStat::read(*process).is_ok_and(|it| it.started == *started)
        });
        known.extend(new);
    }
}
