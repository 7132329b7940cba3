//! Placed programs in the background of their terminal, which are stopped when they read it or set its attributes
//! (POSIX, "Terminal Access Control").
//!
//! To the kernel of its node a placed program is always in the foreground of a stand-in; the truth is known where its
//! ghost is. Only a job that was started or continued in the background counts: one that has just lost the terminal
//! by a key may still put it in order, as it natively would have before its shell noticed.

use super::Personality;
use super::groups::Group;
use super::terminals::reads;
use crate::core::Placement;
use crate::core::away::Key;
use crate::messages::{Answer, Note, Request, encode};
use dvs_container::launch::SignalSender;
use dvs_sys::process::kill;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TaskStat, TaskStatus};
use std::time::Duration;

/// A call is made again when its `SIGTTOU` has come, or after so many looks, a millisecond apart.
const MAX_LOOKS: usize = 200;

/// Whether another group than a process's own has its terminal.
pub(crate) fn is_in_background(stat: &TaskStat) -> bool {
    stat.terminal != 0 && stat.foreground != 0 && stat.foreground != stat.group
}

/// Whether a thread neither ignores nor blocks a signal.
fn heeds(thread: u32, signal: i32) -> bool {
    TaskStatus::read(thread).is_ok_and(|it| (it.ignored | it.blocked) & 1 << (signal - 1) == 0)
}

impl Personality {
    /// If the job of a task here (its id outside) is in the background on another node: sends it `signal`, unless that
    /// is 0, and tells the group in the foreground.
    pub(super) fn ask_background(&self, task: u32, signal: i32) -> Option<u32> {
        let group = TaskStat::read(task).ok().filter(|stat| stat.terminal != 0)?.group;
        let Key { home, placement } = self.bodies.lock().unwrap().by_process(group)?.key;
        match self.ask(
            home,
            encode(&Request::Background { placement, signal }).ok()?,
            super::DEADLINE,
        ) {
            Ok(Answer::Foreground(group)) => group,
            _ => None,
        }
    }

    /// The answer to [`Request::Background`].
    pub(super) fn background(&self, placement: Placement, signal: i32) -> Option<u32> {
        let (process, counts) =
            self.ghosts.lock().unwrap().of(placement).map(|it| (it.process, it.in_background))?;
        let behind = || TaskStat::read(process).ok().filter(is_in_background);
        if !counts || behind().is_none() {
            return self.ask_background(process, signal);
        }
        let group_of = |process| TaskStatus::read(process).ok().map(|it| Group::of(&it).inside());
        let stops = matches!(signal, libc::SIGTTIN | libc::SIGTTOU);
        if stops && !self.can_be_suspended(process) {
            return None;
        }
        // Looked at last: its shell may be giving it the terminal just now.
        let (group, stat) = (group_of(process)?, behind()?);
        if stops {
            self.tell_group(group, signal, SignalSender { pid: 0, uid: 0, code: 0, value: 0 });
            let _ = kill(-stat.group.cast_signed(), signal);
        }
        // The number of a group whose leader has ended is not known; any other than the asker's will do.
        Some(group_of(stat.foreground).unwrap_or(1))
    }

    /// A program wants to change a stand-in. True: it is in the background, and its call is answered.
    pub(super) fn stops_changer(&self, call: &Notification, stat: &TaskStat) -> bool {
        if !heeds(call.pid, libc::SIGTTOU) {
            return false;
        }
        if is_in_background(stat) {
            // Its shell is on this node, whose kernel stops it.
            let _ = self.listener.proceed(call.id);
            return true;
        }
        if self.ask_background(call.pid, libc::SIGTTOU).is_none() {
            return false;
        }
        for _ in 0..MAX_LOOKS {
            if !TaskStatus::read(call.pid).is_ok_and(|it| it.pending & !it.blocked == 0) {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.interrupt(call);
        true
    }

    /// Has other nodes look whether jobs in the background read: no kernel tells of that.
    pub(super) fn watch_background(&self) {
        let mut ghosts = self.ghosts.lock().unwrap();
        for ghost in ghosts.in_background() {
            let stat = TaskStat::read(ghost.process).ok().filter(is_in_background);
            ghost.in_background = stat.is_some();
            if stat.is_some_and(|stat| stat.state != b'T') {
                self.post(ghost.node, &Note::InBackground(ghost.placement));
            }
        }
    }

    /// What [`Note::InBackground`] asks for.
    pub(super) fn stop_reader(&self, key: Key) {
        let Some(body) = self.bodies.lock().unwrap().by_key(key).map(|body| body.process) else {
            return;
        };
        for process in task::descendants(vec![body]) {
            let stat = TaskStat::read(process).ok();
            let Some(stat) = stat.filter(|it| it.group == body && it.terminal != 0) else {
                continue;
            };
            let ghosts = self.ghosts.lock().unwrap();
            if let Some(ghost) = ghosts.pid_of(process).and_then(|pid| ghosts.get(pid)) {
                self.post(ghost.node, &Note::InBackground(ghost.placement));
                continue;
            }
            drop(ghosts);
            let stops =
                |thread| reads(thread, stat.terminal.into()) && heeds(thread, libc::SIGTTIN);
            if stat.state != b'T' && task::threads(process).any(stops) {
                self.ask_background(process, libc::SIGTTIN);
                return;
            }
        }
    }
}
