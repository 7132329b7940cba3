//! Brings a moved process back before a trapped call that needs its origin, such as one for System V IPC or a message
//! queue, whose objects exist in one kernel.

use super::MigrationRequest;
use crate::Personality;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{TaskStat, TaskStatus};
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_GENERATIONS: usize = 1024;
/// The last result of a process whose recall has failed. It is not tried again.
const STRANDED: &str = "it uses IPC objects, and could not return to its origin for that";

impl Personality {
    /// The moved process that a thread belongs to or descends from: its pid outside, its pid, and its origin.
    fn moved_ancestor(&self, thread: u32) -> Option<(u32, u32, u16)> {
        let parent = |process: &u32| TaskStat::read(*process).ok().map(|stat| stat.parent);
        let mut line = std::iter::successors(Some(TaskStatus::read(thread).ok()?.process), parent)
            .take(MAX_GENERATIONS);
        let (process, pid, origin) = line.find_map(|process| {
            self.bodies.lock().unwrap().by_process(process).map(|it| (process, it.pid, it.key.home))
        })?;
        let incarnation = (process, TaskStat::read(process).ok()?.started);
        let results = self.migrations.results.lock().unwrap();
        let own = || results.iter().filter(|it| it.0 == incarnation).map(|it| &it.1);
        let is_stranded = own().any(|it| it.as_ref().is_err_and(|reason| reason == STRANDED));
        (own().any(Result::is_ok) && !is_stranded).then_some((process, pid, origin))
    }

    /// Moves the caller to the node of the container's IPC objects, or to its origin if there are none yet. It repeats
    /// its call there. False if it stays, and the call is still to be answered.
    pub(crate) fn recall_for_ipc(self: &Arc<Self>, call: &Notification) -> bool {
        let Some((process, pid, origin)) = self.moved_ancestor(call.pid) else { return false };
        let (here, to) =
            (self.config.node, self.sharing.lock().unwrap().together().unwrap_or(origin));
        if to == here {
            return false;
        }
        let this = Arc::clone(self);
        let recall = move || {
            let outcome =
                this.run_on(here, MigrationRequest::Start { pid, to, tree: true }).outcome;
            // Another thread's recall may have been first.
            if outcome != Some(Ok(())) && !this.is_being_migrated(process) {
                this.migrations.note_result(process, Err(STRANDED.into()));
            }
        };
        self.hold_during_recall(call, process, recall)
    }

    /// Runs `recall`, which may move the tree of `process`, while a call of that tree waits. False if the caller stays,
    /// and the call is still to be answered.
    pub(super) fn hold_during_recall(
        &self,
        call: &Notification,
        process: u32,
        recall: impl FnOnce() + Send + 'static,
    ) -> bool {
        let start = || std::thread::Builder::new().name("recall".into()).spawn(recall).ok();
        let own = (!self.is_being_migrated(process)).then(start).flatten();
        while self.listener.is_valid(call.id) {
            if TaskStatus::read(call.pid).is_ok_and(|status| status.tracer != 0) {
                // The thread cannot stop before its call is answered. The migration restarts a call that fails so.
                std::thread::sleep(POLL_INTERVAL);
                let _ = self.listener.fail(call.id, libc::EINTR);
                break;
            }
            if own.as_ref().is_none_or(std::thread::JoinHandle::is_finished)
                && !self.is_being_migrated(process)
            {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }
}
