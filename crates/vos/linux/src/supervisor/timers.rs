//! Who has set an interval timer (`alarm`, `setitimer`). Such a timer outlives an exec, and nothing outside its
//! process tells of it; so the calls are noted, and what that process executes stays. Children have none.

use super::Personality;
use super::family::Family;
use dvs_pm::placement::Processes;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::TaskStatus;
use std::collections::HashSet;

/// So many are kept before the first look for those that have ended.
const FEW: usize = 64;

/// Threads that have set a timer, and their processes, by their numbers outside. No more than twice those that live.
/// One whose number is used again keeps one program at home for nothing.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    tasks: HashSet<u32>,
    /// How many lived at the last look.
    lived: usize,
}

impl Timers {
    /// Whether a process may have a timer.
    pub(crate) fn has(&self, process: u32) -> bool {
        self.tasks.contains(&process)
    }

    fn add(&mut self, tasks: [u32; 2], lives: impl Fn(u32) -> bool) {
        if self.tasks.len() >= FEW.max(2 * self.lived) {
            self.tasks.retain(|task| lives(*task));
            self.lived = self.tasks.len();
        }
        self.tasks.extend(tasks);
    }
}

impl Personality {
    /// Notes the caller, and lets its call go on.
    pub(crate) fn timer_set(&self, call: &Notification) {
        let cancels = i64::from(call.number) == libc::SYS_alarm && call.arguments[0] as u32 == 0;
        let mut timers = self.timers.lock().unwrap();
        if !cancels
            && !timers.has(call.pid)
            && let Ok(status) = TaskStatus::read(call.pid)
        {
            timers.add([call.pid, status.process], |task| Family.lives(task));
        }
        drop(timers);
        let _ = self.listener.proceed(call.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn those_that_have_ended_are_forgotten() {
        let mut timers = Timers::default();
        for task in 1..10_000 {
            timers.add([task, task], |task| task == 1);
        }
        assert!(timers.has(1) && timers.has(9_999) && timers.tasks.len() <= FEW);
    }
}
