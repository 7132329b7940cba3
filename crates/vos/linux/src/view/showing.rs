//! Which processes are covered, from when somebody looks until nobody has for a while.

use super::wanted::{Wanted, path_argument, wanted};
use super::{Shown, mount};
use crate::messages::{Answer, Request};
use crate::supervisor::Personality;
use crate::supervisor::ghosts::Ghost;
use crate::supervisor::openings::call_of_waiting;
use dvs_container::pids::is_helper;
use dvs_container::view::{Asker, Cover, Look, Object, Question, Seen, ViewRequest, number};
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TaskMemory, TaskStatus};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Milliseconds for which everything stays after the last look: longer than `top` pauses.
const LINGER: u64 = 4000;
/// How often placeholders are compared with their processes while somebody may wait for one's end by a pidfd. Those of
/// a lost node go as soon.
const SWEEP: Duration = Duration::from_millis(250);
/// How long a lookup in `/proc` waits for the placement of its process.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Most changes in one request to the launcher, which starts no program meanwhile.
const BATCH: usize = 32;

impl Personality {
    /// A thread (its pid outside) is on its way into `/proc` and waits for the file tree: what is to be done before it
    /// goes on. That waits for other nodes and for the launcher.
    #[must_use]
    pub fn proc_entered(self: &Arc<Self>, thread: u32) -> Option<Box<dyn FnOnce() + Send>> {
        if thread == self.launcher.process() {
            return None;
        }
        let (call, arguments) = call_of_waiting(thread)?;
        let (index, opens) = path_argument(call)?;
        let limit = libc::PATH_MAX as usize;
        let path = TaskMemory::new(thread).string(*arguments.get(index)?, limit).ok()?;
        let later = |work: Box<dyn FnOnce() + Send>| {
            // The launcher waits for its helpers.
            (!is_helper(thread)).then_some(work)
        };
        let own = || self.pid_inside(thread);
        let personality = Arc::clone(self);
        let (pid, standing) = match wanted(&path, opens)? {
            Wanted::All => return later(Box::new(move || personality.show_all())),
            Wanted::One { pid, standing } => (pid, standing),
            Wanted::Own if !self.has_mended() => return None,
            Wanted::Own => (own()?, true),
            Wanted::Sockets => {
                let cover = (own().filter(|_| self.shares_network(thread))?, Cover::Network);
                return later(Box::new(move || personality.show(&[cover])));
            }
        };
        if pid == 1 {
            return None;
        }
        let is_committed = self.ghosts.lock().unwrap().get(pid).map(Ghost::is_committed);
        if is_committed == Some(false) && own() != Some(pid) {
            return later(Box::new(move || personality.show_after_commit(pid)));
        }
        let cover = if is_committed == Some(true) {
            Cover::Ghost
        } else if self.is_foreign(pid) {
            Cover::Absent
        } else {
            (standing && self.is_mended(pid)).then_some(Cover::Standing)?
        };
        // These stay as long as their process does.
        if cover != Cover::Absent && self.view.cover(pid) == Some(cover) {
            self.note_use();
            return None;
        }
        later(Box::new(move || personality.show_one(pid, cover)))
    }

    /// Lets a `pidfd_open` go on, unless it names a process of another node.
    pub(crate) fn pidfd_open_at_once(&self, call: &Notification) -> bool {
        let native = !self.needs_placeholder(call.arguments[0] as u32);
        if native {
            let _ = self.listener.proceed(call.id);
        }
        native
    }

    /// Gives such a call a placeholder to name, which ends after the process.
    pub(crate) fn pidfd_open(self: &Arc<Self>, call: &Notification) {
        self.show_one(call.arguments[0] as u32, Cover::Named);
        let _ = self.listener.proceed(call.id);
    }

    /// The pid in the DC of a process of this node, by its pid outside.
    #[must_use]
    pub fn pid_inside(&self, process: u32) -> Option<u32> {
        TaskStatus::read(process).ok()?.ns_process.get(1).copied()
    }

    /// The pid outside of what has a pid of the DC on this node, for the next seconds: the process, its ghost, or a
    /// placeholder. May wait.
    #[must_use]
    pub fn pid_outside(self: &Arc<Self>, pid: u32) -> Option<u32> {
        if self.needs_placeholder(pid) {
            self.show_one(pid, Cover::Absent);
        }
        self.holder_of(pid).ok()
    }

    /// Each node's own pid 1 stands for the container's.
    fn needs_placeholder(&self, pid: u32) -> bool {
        pid != 1 && self.is_foreign(pid)
    }

    /// Covers a process whose placement may be committing. Its parent can already have seen the `exec` complete, and
    /// would otherwise read the ghost's start time first and the program's later, as if the pid had been reused.
    fn show_after_commit(self: &Arc<Self>, pid: u32) {
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        let is_committed = || self.ghosts.lock().unwrap().get(pid).map(Ghost::is_committed);
        while is_committed() == Some(false) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_micros(200));
        }
        if is_committed() == Some(true) {
            self.show_one(pid, Cover::Ghost);
        } else if self.is_mended(pid) {
            self.show_one(pid, Cover::Standing);
        }
    }

    fn show_one(self: &Arc<Self>, pid: u32, cover: Cover) {
        // A placeholder that has outlived its process has nothing in its folder, not even attributes.
        if cover == Cover::Named || cover == Cover::Absent && self.view.cover(pid) != Some(cover) {
            let (object, asker) = (Object::folder(pid), Asker::default());
            let round = self.next_round();
            if self.look(&Look { object, question: Question::Status, asker }).is_err() {
                return self.hide(round, |other, _| other == pid);
            }
        }
        self.show(&[(pid, cover)]);
    }

    fn show_all(self: &Arc<Self>) {
        let round = self.next_round();
        let elsewhere = self.processes_elsewhere();
        let mut all: Vec<_> = elsewhere.values().flatten().map(|it| (*it, Cover::Absent)).collect();
        all.retain(|(pid, _)| self.needs_placeholder(*pid));
        all.extend(self.ghosts.lock().unwrap().committed().map(|pid| (pid, Cover::Ghost)));
        if self.has_mended() {
            let here = self.processes_here().unwrap_or_default().into_iter();
            all.extend(here.filter(|pid| self.is_mended(*pid)).map(|it| (it, Cover::Standing)));
        }
        self.show(&all);
        // Those have ended.
        self.hide(round, |_, cover| cover != Cover::Network);
    }

    /// The pids of the other nodes that answer.
    fn processes_elsewhere(&self) -> HashMap<u16, HashSet<u32>> {
        let list = |(node, answer)| match answer {
            Answer::Seen(Ok(Seen::Numbers(pids))) => Some((node, pids.into_iter().collect())),
            _ => None,
        };
        let answers = self.ask_for_view(&self.other_nodes(), &Request::Processes);
        answers.into_iter().filter_map(list).collect()
    }

    /// What is wanted from now on is of this round at least.
    fn next_round(&self) -> u64 {
        let mut state = self.view.state.lock().unwrap();
        state.round += 1;
        state.round
    }

    /// The launcher is asked also for what is shown already: only it knows which placeholders have given way.
    fn show(self: &Arc<Self>, processes: &[(u32, Cover)]) {
        if processes.is_empty() || !self.mount_view() {
            return;
        }
        for batch in processes.chunks(BATCH) {
            let _changing = self.view.changing.lock().unwrap();
            {
                let mut state = self.view.state.lock().unwrap();
                if state.shown.is_empty() {
                    self.view.changed.notify_all();
                }
                let round = state.round;
                state.used = self.now();
                for &(pid, cover) in batch {
                    let was_named = state.shown.get(&pid).is_some_and(|shown| shown.is_named);
                    let is_named = was_named || cover == Cover::Named;
                    let cover = if cover == Cover::Named { Cover::Absent } else { cover };
                    state.shown.insert(pid, Shown { cover, is_named, round });
                }
            }
            let _ = self.launcher.view(ViewRequest::Show(batch.to_vec()));
        }
    }

    /// Uncovers what was not wanted since a round began, and is `over`.
    fn hide(&self, round: u64, over: impl Fn(u32, Cover) -> bool) {
        let all: Vec<_> = self.view.state.lock().unwrap().shown.clone().into_iter().collect();
        let is_over = |(pid, shown): &(u32, Shown)| shown.round < round && over(*pid, shown.cover);
        let pids: Vec<u32> = all.into_iter().filter(is_over).map(|(pid, _)| pid).collect();
        for batch in pids.chunks(BATCH) {
            let _changing = self.view.changing.lock().unwrap();
            let mut batch = batch.to_vec();
            {
                let shown = &mut self.view.state.lock().unwrap().shown;
                batch.retain(|pid| shown.get(pid).is_some_and(|shown| shown.round < round));
            }
            let _ = self.launcher.view(ViewRequest::Hide(batch.clone()));
            // Only now: until then a placeholder is known for what it is.
            let shown = &mut self.view.state.lock().unwrap().shown;
            for pid in batch {
                shown.remove(&pid);
            }
        }
    }

    /// Mounts the view at the first call. Returns whether it is there.
    pub(crate) fn mount_view(self: &Arc<Self>) -> bool {
        *self.view.mounted.get_or_init(|| self.begin_view())
    }

    pub(super) fn begin_view(self: &Arc<Self>) -> bool {
        let begun = self.launcher.view(ViewRequest::Begin).and_then(|(_, device)| {
            mount::serve(self, device.ok_or(libc::EPROTO)?)?;
            self.thread("linux-sweeper", Personality::sweep).map_err(|error| error.errno)
        });
        if let Err(errno) = begun {
            let error = std::io::Error::from_raw_os_error(errno);
            log::warn!("/proc shows the processes of node {} alone: {error}", self.config.node);
        }
        begun.is_ok()
    }

    /// The view is read.
    pub(super) fn note_use(&self) {
        self.view.state.lock().unwrap().used = self.now();
    }

    fn sweep(self: &Arc<Self>) {
        loop {
            let (is_idle, any_named) = {
                let (changed, state) = (&self.view.changed, self.view.state.lock().unwrap());
                let state =
                    changed.wait_while(state, |it| it.shown.is_empty() && !self.is_stopped());
                let state =
                    changed.wait_timeout_while(state.unwrap(), SWEEP, |_| !self.is_stopped());
                let (state, _) = state.unwrap();
                let any = state.shown.values().any(|shown| shown.is_named);
                (self.now() >= state.used + LINGER, any)
            };
            if self.is_stopped() {
                return;
            }
            let round = self.next_round();
            if is_idle {
                self.note_use();
                let named = if any_named { self.named_by_pidfds() } else { HashSet::new() };
                self.hide(round, |pid, cover| cover != Cover::Absent || !named.contains(&pid));
            } else {
                let lists = if any_named { self.processes_elsewhere() } else { HashMap::new() };
                let lacks = |pid, owner| lists.get(&owner).is_some_and(|all| !all.contains(&pid));
                self.hide(round, |pid, cover| {
                    cover == Cover::Absent
                        && self.foreign_owner(pid).is_none_or(|it| lacks(pid, it))
                });
            }
        }
    }

    /// The pids of the processes of which programs of this node have a pidfd.
    fn named_by_pidfds(&self) -> HashSet<u32> {
        let mut named = HashSet::new();
        for process in task::descendants(vec![self.init, self.launcher.process()]) {
            let all = dvs_sys::guest_file::descriptor_links(process);
            let pidfds = all.filter(|(_, target)| target == b"anon_inode:[pidfd]");
            named.extend(pidfds.filter_map(|(descriptor, _)| {
                self.pid_inside(task::named_by(process, descriptor.cast_unsigned())?)
            }));
        }
        named
    }

    /// Whether a process, given by its pids inside and outside, only holds the place of one of another node.
    pub(crate) fn is_placeholder(&self, pid: u32, process: u32) -> bool {
        self.view.mounted.get().is_some() && self.view.cover(pid).is_some() && is_helper(process)
    }

    /// The process of the view that a descriptor of a thread names: as a pidfd of its placeholder, or as its folder.
    pub(crate) fn shown_by(&self, thread: u32, descriptor: u32) -> Option<u32> {
        let is_remote_init = |pid| pid == 1 && self.init_node().is_some();
        if self.view.is_empty() && !is_remote_init(1) {
            return None;
        }
        if let Some(process) = task::named_by(thread, descriptor) {
            let pid = self.pid_inside(process)?;
            return (is_remote_init(pid) || self.is_placeholder(pid, process)).then_some(pid);
        }
        // In a nested namespace the number is another process's.
        TaskStatus::read(thread).ok().filter(|status| status.ns_process.len() == 2)?;
        let path = task::link(thread, &format!("fd/{descriptor}")).ok()?;
        let pid = number(path.strip_prefix(b"/proc/")?)?;
        let is_covered = matches!(self.view.cover(pid), Some(Cover::Absent | Cover::Ghost));
        (is_covered || is_remote_init(pid)).then_some(pid)
    }
}
