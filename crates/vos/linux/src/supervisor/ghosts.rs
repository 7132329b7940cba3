//! The ghosts of this node: what they report, and how they are told to end.

use super::Personality;
use super::background::is_in_background;
use super::groups::Group;
use super::openings::may_be_in;
use crate::core::home::{Command, Event};
use crate::core::usage::Ancestor;
use crate::core::{KILLED, Placement};
use crate::messages::Note;
use dvs_container::launch::SignalSender;
use dvs_sys::error::SysError;
use dvs_sys::ghost::{DOORBELL, Order, REPORT_CALL, Report, first_registers, tell_end};
use dvs_sys::process::{WaitState, pidfd_send_signal};
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{TaskStat, TaskStatus};
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// How long a ghost may take to carry out an order before the one who asked is told that it did not.
const ORDER_DEADLINE: Duration = Duration::from_secs(5);
/// That time is counted in so many parts: where this process was held up itself, only one has passed.
const ORDER_PARTS: u32 = 10;
/// How long a `SIGSTOP`, or a signal to a group, waits for a ghost that is busy.
const CATCH_UP: Duration = Duration::from_millis(500);
/// Most orders that wait for one ghost.
const MAX_ORDERS: usize = 16;
/// `si_code` of a signal that the kernel itself sends, a terminal's for one.
const SI_KERNEL: i32 = 0x80;
/// Signals that a terminal (or the end of its session) sends to a whole process group.
const TERMINAL_SIGNALS: [i32; 8] = [
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGCONT,
    libc::SIGWINCH,
];

/// Those of them that end a program by default.
const ENDING_SIGNALS: [i32; 3] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT];

/// One ghost, or a caller that becomes one.
#[derive(Debug)]
pub(crate) struct Ghost {
    pub(crate) placement: Placement,
    pub(crate) node: u16,
    /// Pid outside.
    pub(crate) process: u32,
    handle: Arc<OwnedFd>,
    /// Its end will be heard of by `handle`.
    watched: bool,
    name: [u8; 16],
    /// Its process group at its exec.
    group: Group,
    /// A program has sent it the `SIGTSTP` that it will report next.
    expects_stop: bool,
    /// It was started or continued in the background of its terminal, and was last seen there.
    pub(crate) in_background: bool,
    descriptors_end: u32,
    /// It has been seen to look like its program.
    looks_so: bool,
    /// The placement is committed: its caller executes the ghost's program.
    committed: bool,
    /// Its report that waits for an answer from the other node.
    waiting: Option<u64>,
    orders: Vec<(Order, Option<SyncSender<i64>>)>,
    /// Its parent and those above, once they have been looked at, until its program's end is known.
    pub(crate) ancestors: Option<Vec<Ancestor>>,
    /// Number of the last order to stop or go on that was sent after its program.
    moved: u32,
    /// It may be stopped at this moment.
    may_be_stopped: bool,
    /// The one whose order it carries out now.
    ordered: Option<SyncSender<i64>>,
    finish: Option<Order>,
}

impl Ghost {
    /// Whether it stands for a program that runs elsewhere already.
    pub(crate) fn is_committed(&self) -> bool {
        self.committed
    }

    /// Its pidfd.
    pub(crate) fn handle(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.handle)
    }

    /// The number of the next order to stop or go on for its program.
    fn next_order(&mut self) -> u32 {
        self.may_be_stopped = true;
        self.moved = self.moved.wrapping_add(1);
        self.moved
    }
}

/// All ghosts, by their pid in the DC.
#[derive(Debug, Default)]
pub(crate) struct Ghosts {
    by_pid: HashMap<u32, Ghost>,
    by_process: HashMap<u32, u32>,
    pids: HashMap<Placement, u32>,
}

impl Ghosts {
    pub(crate) fn get(&self, pid: u32) -> Option<&Ghost> {
        self.by_pid.get(&pid)
    }

    /// The pid in the DC of a ghost given by its pid outside.
    pub(crate) fn pid_of(&self, process: u32) -> Option<u32> {
        self.by_process.get(&process).copied()
    }

    /// The pids of those that stand for a program already.
    pub(crate) fn committed(&self) -> impl Iterator<Item = u32> {
        self.by_pid.iter().filter(|(_, ghost)| ghost.committed).map(|(pid, _)| *pid)
    }

    pub(crate) fn in_background(&mut self) -> impl Iterator<Item = &mut Ghost> {
        self.by_pid.values_mut().filter(|ghost| ghost.in_background)
    }

    pub(crate) fn of(&self, placement: Placement) -> Option<&Ghost> {
        self.get(self.pid(placement)?)
    }

    /// The pid of the ghost of a placement.
    pub(crate) fn pid(&self, placement: Placement) -> Option<u32> {
        self.pids.get(&placement).copied()
    }

    /// A program is about to send `SIGTSTP` to one.
    pub(crate) fn expect_stop(&mut self, pid: u32) {
        self.by_pid.entry(pid).and_modify(|ghost| ghost.expects_stop = true);
    }

    pub(crate) fn remove(&mut self, pid: u32, placement: Placement) -> Option<Ghost> {
        if self.by_pid.get(&pid)?.placement != placement {
            return None;
        }
        let ghost = self.by_pid.remove(&pid)?;
        self.by_process.remove(&ghost.process);
        self.pids.remove(&placement);
        Some(ghost)
    }

    pub(crate) fn by_placement(&mut self, placement: Placement, pid: u32) -> Option<&mut Ghost> {
        self.by_pid.get_mut(&pid).filter(|ghost| ghost.placement == placement)
    }
}

/// What is needed of a caller to make it a ghost.
#[derive(Debug)]
pub(crate) struct GhostToBe {
    pub(crate) placement: Placement,
    pub(crate) node: u16,
    pub(crate) pid: u32,
    pub(crate) process: u32,
    /// Parent outside.
    pub(crate) parent: u32,
    pub(crate) handle: OwnedFd,
    pub(crate) path: Vec<u8>,
    pub(crate) group: Group,
    pub(crate) in_background: bool,
    pub(crate) descriptors_end: u32,
}

/// The name that an exec of this path gives a process.
fn name_of(path: &[u8]) -> [u8; 16] {
    let base = path.rsplit(|byte| *byte == b'/').next().unwrap_or(path);
    let mut name = [0; 16];
    for (to, from) in name[..15].iter_mut().zip(base) {
        *to = *from;
    }
    name
}

impl Personality {
    pub(crate) fn watch_ghost(&self, future: GhostToBe) -> Result<(), SysError> {
        let handle = Arc::new(future.handle);
        let once = (libc::EPOLLIN | libc::EPOLLONESHOT) as u32;
        self.watcher.add(handle.as_fd(), once, future.placement.0)?;
        let mut ghosts = self.ghosts.lock().unwrap();
        ghosts.by_process.insert(future.process, future.pid);
        let ghost = Ghost {
            placement: future.placement,
            node: future.node,
            process: future.process,
            handle,
            watched: true,
            name: name_of(&future.path),
            group: future.group,
            expects_stop: false,
            in_background: future.in_background,
            descriptors_end: future.descriptors_end,
            looks_so: false,
            committed: false,
            waiting: None,
            orders: Vec::new(),
            ancestors: None,
            moved: 0,
            may_be_stopped: false,
            ordered: None,
            finish: None,
        };
        ghosts.pids.insert(future.placement, future.pid);
        if let Some(old) = ghosts.by_pid.insert(future.pid, ghost) {
            // Its end was not seen yet, and its pid has a new owner.
            ghosts.pids.remove(&old.placement);
            let _ = self.watcher.remove(old.handle.as_fd());
        }
        if future.in_background {
            self.want_ticks();
        }
        Ok(())
    }

    /// Forgets a ghost or a caller that did not become one; the node of one that was committed.
    pub(crate) fn unwatch_ghost(&self, pid: u32, placement: Placement) -> Option<u16> {
        let ghost = self.ghosts.lock().unwrap().remove(pid, placement)?;
        if ghost.watched {
            let _ = self.watcher.remove(ghost.handle.as_fd());
        }
        ghost.committed.then_some(ghost.node)
    }

    /// A process that was watched has ended.
    pub(crate) fn process_gone(self: &Arc<Self>, placement: Placement) {
        self.release_streams(|holds| holds.over(placement));
        let pid = self.home.lock().unwrap().pid(placement);
        let Some(pid) = pid else { return };
        self.forget_shared_flags(pid);
        self.home_event(Event::CallerGone { pid });
    }

    /// A trapped call with the ghosts' number.
    pub(crate) fn report(self: &Arc<Self>, call: &Notification) {
        let pid = self.ghosts.lock().unwrap().pid_of(call.pid);
        let (Some(pid), Some(report)) = (pid, Report::decode(call.arguments)) else {
            let _ = self.listener.fail(call.id, libc::ENOSYS);
            return;
        };
        match report {
            Report::Taken { signal, code, pid: sender, uid, value } => {
                let sender = SignalSender { pid: sender, uid, code, value };
                self.signal_taken(call, pid, signal, sender);
            }
            Report::StopPending { signal } => self.stop_pending(call, pid, signal),
            Report::BackFromStop { continued } => {
                if !continued {
                    let sender = SignalSender { pid: 0, uid: 0, code: 0, value: 0 };
                    self.forward(pid, libc::SIGCONT, sender, false);
                }
                self.answer_ghost(call.id, pid);
            }
            Report::Result(value) => {
                if let Some(ghost) = self.ghosts.lock().unwrap().by_pid.get_mut(&pid)
                    && let Some(asked) = ghost.ordered.take()
                {
                    let _ = asked.try_send(value);
                }
                self.answer_ghost(call.id, pid);
            }
        }
    }

    /// What a ghost has in its first registers.
    pub(crate) fn ghosts_registers(&self, pid: u32) -> Option<[u64; 3]> {
        let ghosts = self.ghosts.lock().unwrap();
        let ghost = ghosts.by_pid.get(&pid)?;
        Some(first_registers(ghost.descriptors_end, self.config.exec_cookie, &ghost.name))
    }

    /// A caller has executed the ghost's program: it is let go, and its own program is released. False: it is
    /// being killed, and cannot be let go.
    pub(crate) fn commit(self: &Arc<Self>, pid: u32, let_go: impl FnOnce() -> bool) -> bool {
        // What the ghost reports is looked at after this, so the other node hears of the release first.
        let mut home = self.home.lock().unwrap();
        if !let_go() {
            return false;
        }
        let mut rest = Vec::new();
        for command in home.step(Event::Converted { pid }) {
            let Command::Release { node, placement } = command else {
                rest.push(command);
                continue;
            };
            if let Some(ghost) = self.ghosts.lock().unwrap().by_pid.get_mut(&pid) {
                ghost.committed = true;
                self.counters.placed(ghost.node);
                self.branches.lock().unwrap().begins(placement, node, ghost.group);
            }
            self.post(node, &Note::Release(placement));
        }
        drop(home);
        for command in rest {
            self.home_command(command);
        }
        true
    }

    /// Whether all ghosts of placements before this one look like their programs; what a ghost does first takes
    /// it some microseconds, if it gets to it.
    pub(crate) fn all_look_so_before(&self, placement: Placement) -> bool {
        let new: Vec<(u32, u32, [u8; 16])> = {
            let ghosts = self.ghosts.lock().unwrap();
            let new = |ghost: &&Ghost| ghost.placement < placement && !ghost.looks_so;
            let known = |(pid, ghost): (&u32, &Ghost)| (*pid, ghost.process, ghost.name);
            ghosts.by_pid.iter().filter(|(_, ghost)| new(ghost)).map(known).collect()
        };
        new.into_iter().all(|(pid, process, name)| {
            let end = name.iter().position(|byte| *byte == 0).unwrap_or(name.len());
            let differs = |status: &TaskStatus| {
                // What the kernel escapes in a name is left out of the comparison.
                let plain = |byte: &u8| byte.is_ascii_graphic() && *byte != b'\\';
                name[..end].iter().all(plain) && status.name != name[..end]
            };
            if TaskStatus::read(process).is_ok_and(|status| differs(&status)) {
                return false;
            }
            if let Some(ghost) = self.ghosts.lock().unwrap().by_pid.get_mut(&pid) {
                ghost.looks_so |= ghost.process == process;
            }
            true
        })
    }

    fn signal_taken(
        self: &Arc<Self>,
        call: &Notification,
        pid: u32,
        signal: i32,
        sender: SignalSender,
    ) {
        // From outside the container: our own doorbell, or a SIGCONT with which we mirror the body. A
        // guest cannot send one that looks so.
        let target = self.home.lock().unwrap().ghost(pid);
        if let (libc::SIGWINCH | libc::SIGCONT, Some((_, placement))) = (signal, target) {
            self.carry.terminal_changed(self.key_of(placement));
        }
        if signal == libc::SIGCONT
            && let Ok(stat) = TaskStat::read(call.pid)
            && let Some(ghost) = self.ghosts.lock().unwrap().by_pid.get_mut(&pid)
        {
            ghost.in_background = is_in_background(&stat);
            self.want_ticks();
        }
        let ours = sender.code == libc::SI_USER && sender.pid == 0;
        if !(ours && (signal == DOORBELL || signal == libc::SIGCONT)) {
            let terminal = sender.code == SI_KERNEL && TERMINAL_SIGNALS.contains(&signal);
            if terminal && ENDING_SIGNALS.contains(&signal) {
                self.hold_rest_of_group(call.pid, pid, signal);
            }
            self.forward(pid, signal, sender, terminal);
            if let Some((node, _)) = target {
                // Meanwhile further signals wait in the kernel, which merges and limits them.
                let (personality, call) = (Arc::clone(self), call.id);
                return self
                    .peers
                    .when_sent(node, Box::new(move || personality.answer_ghost(call, pid)));
            }
        }
        self.answer_ghost(call.id, pid);
    }

    /// A placed program gets a signal; after one that asks it to end, its end does not wait for ever for a reader.
    pub(super) fn note_told_to_end(&self, pid: u32, signal: i32) {
        if matches!(signal, libc::SIGTERM | libc::SIGKILL) || ENDING_SIGNALS.contains(&signal) {
            self.home.lock().unwrap().step(Event::Signalled { pid });
            self.want_ticks();
        }
    }

    /// Waits a moment for a ghost that is being made, or is reporting a signal: an order that is sent past it would be
    /// lost, or overtake that.
    pub(super) fn let_catch_up(&self, pid: u32) {
        let until = Instant::now() + CATCH_UP;
        // In this order: a signal is pending, then taken, then reported.
        let reports = |process| {
            TaskStatus::read(process).is_ok_and(|status| {
                let is_continued = status.pending & 1 << (libc::SIGCONT - 1) != 0;
                status.state != b'T' && (is_continued || may_be_in(process, &[REPORT_CALL.into()]))
            })
        };
        let is_behind = || {
            let ghost = self
                .ghosts
                .lock()
                .unwrap()
                .get(pid)
                .map(|it| (it.committed, it.waiting, it.process));
            ghost.is_some_and(|(committed, waiting, process)| {
                !committed || waiting.is_none() && reports(process)
            })
        };
        while is_behind() && Instant::now() < until {
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    /// Waits a moment for the callers of a group that are becoming ghosts. Their parents go on before that is complete,
    /// and a signal to the group would reach their programs, but not what these have forked by then.
    pub(super) fn let_group_commit(&self, group: u32) {
        let is_new = |ghost: &&Ghost| !ghost.committed && ghost.group.1 == group;
        let newest =
            self.ghosts.lock().unwrap().by_pid.values().filter(is_new).map(|it| it.placement).max();
        let Some(newest) = newest else { return };
        let is_behind = || {
            self.ghosts
                .lock()
                .unwrap()
                .by_pid
                .values()
                .filter(is_new)
                .any(|it| it.placement <= newest)
        };
        let until = Instant::now() + CATCH_UP;
        while is_behind() && Instant::now() < until {
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    /// Sends a signal after the placed program.
    pub(crate) fn forward(&self, pid: u32, signal: i32, sender: SignalSender, terminal: bool) {
        self.note_told_to_end(pid, signal);
        self.note_signal_for_retry(pid, signal);
        let target = self.home.lock().unwrap().ghost(pid);
        if let Some((node, placement)) = target {
            let confirm = self.holds.lock().unwrap().expects(placement, signal);
            let note = |order| Note::Signal {
                placement,
                signal,
                sender,
                terminal,
                order,
                confirm,
                direct: false,
            };
            if matches!(signal, libc::SIGSTOP | libc::SIGCONT) {
                // Posted under the lock, so that orders arrive in the order of their numbers.
                let mut ghosts = self.ghosts.lock().unwrap();
                let Some(ghost) = ghosts.by_placement(placement, pid) else { return };
                self.post(node, &note(ghost.next_order()));
            } else {
                self.post(node, &note(0));
            }
        }
    }

    fn stop_pending(self: &Arc<Self>, call: &Notification, pid: u32, signal: i32) {
        let target = self.home.lock().unwrap().ghost(pid);
        let Some((node, placement)) = target else {
            self.answer_ghost(call.id, pid);
            return;
        };
        let sender = SignalSender { pid: 0, uid: 0, code: 0, value: 0 };
        let unexpected = |ghost: &mut Ghost| !std::mem::take(&mut ghost.expects_stop);
        let stops = self.can_be_suspended(call.pid);
        // One that no program has sent is its terminal's, and for its whole group.
        let from_keyboard = signal == libc::SIGTSTP
            && self.ghosts.lock().unwrap().by_pid.get_mut(&pid).is_some_and(unexpected)
            && stops
            && TaskStat::read(call.pid).is_ok_and(|stat| stat.terminal != 0);
        let mut ghosts = self.ghosts.lock().unwrap();
        if let Some(ghost) = ghosts.by_pid.get_mut(&pid)
            && ghost.finish.is_none()
        {
            ghost.waiting = Some(call.id);
            let order = ghost.next_order();
            self.post(
                node,
                &Note::StopAsked { placement, signal, sender, order, stops, from_keyboard },
            );
        } else {
            drop(ghosts);
            self.answer_ghost(call.id, pid);
        }
    }

    /// The other node says whether the program stops.
    pub(crate) fn stop_answer(&self, placement: Placement, stop: bool) {
        let pid = self.home.lock().unwrap().pid(placement);
        let Some(pid) = pid else { return };
        let waiting = {
            let mut ghosts = self.ghosts.lock().unwrap();
            ghosts.by_placement(placement, pid).and_then(|ghost| ghost.waiting.take())
        };
        if let Some(id) = waiting {
            let order = if stop { Order::Stop } else { Order::Wait };
            let _ = self.listener.answer(id, order.encode());
        }
    }

    /// Gives a ghost its last order by the answer to its report.
    fn end_ghost(self: &Arc<Self>, call: u64, pid: u32, order: Order) {
        let placement = self.ghosts.lock().unwrap().get(pid).map(|ghost| ghost.placement);
        if let Some(placement) = placement {
            self.leave_alone(pid, placement);
        }
        let _ = self.listener.answer(call, order.encode());
        if let Some(placement) = placement {
            self.process_gone(placement);
        }
    }

    /// A ghost has its last order, after which it is as good as gone: nobody needs to watch for its end.
    fn leave_alone(&self, pid: u32, placement: Placement) {
        if let Some(ghost) = self.ghosts.lock().unwrap().by_placement(placement, pid)
            && std::mem::replace(&mut ghost.watched, false)
        {
            let _ = self.watcher.remove(ghost.handle.as_fd());
        }
    }

    /// Answers a report with what the ghost is to do next.
    fn answer_ghost(self: &Arc<Self>, id: u64, pid: u32) {
        let (order, last) = {
            let mut ghosts = self.ghosts.lock().unwrap();
            match ghosts.by_pid.get_mut(&pid) {
                Some(ghost) => match ghost.finish {
                    Some(order) => (order, true),
                    None if ghost.ordered.is_none() && !ghost.orders.is_empty() => {
                        let (order, asked) = ghost.orders.remove(0);
                        ghost.ordered = asked;
                        (order, false)
                    }
                    None => (Order::Wait, false),
                },
                None => (Order::Wait, false),
            }
        };
        if last {
            self.end_ghost(id, pid, order);
        } else {
            let _ = self.listener.answer(id, order.encode());
        }
    }

    /// Has a ghost carry out an order and returns what its call returned.
    pub(crate) fn order(&self, pid: u32, order: Order) -> Result<i64, i32> {
        let (handle, result): (_, Receiver<i64>) = {
            let mut ghosts = self.ghosts.lock().unwrap();
            let ghost = ghosts.by_pid.get_mut(&pid).ok_or(libc::ESRCH)?;
            if !ghost.committed || ghost.finish.is_some() {
                return Err(libc::ESRCH);
            }
            if ghost.orders.len() >= MAX_ORDERS {
                return Err(libc::EAGAIN);
            }
            let (sender, receiver) = sync_channel(1);
            ghost.orders.push((order, Some(sender)));
            (Arc::clone(&ghost.handle), receiver)
        };
        pidfd_send_signal(handle.as_fd(), DOORBELL).map_err(|error| error.errno)?;
        for _ in 0..ORDER_PARTS {
            match result.recv_timeout(ORDER_DEADLINE / ORDER_PARTS) {
                Err(RecvTimeoutError::Timeout) => {}
                result => return result.map_err(|_| libc::ESRCH),
            }
        }
        // Who has asked does it in another way now. Of equal orders the oldest is the first to be given up.
        if let Some(ghost) = self.ghosts.lock().unwrap().by_pid.get_mut(&pid)
            && let Some(at) = ghost.orders.iter().position(|(it, _)| *it == order)
        {
            ghost.orders.remove(at);
        }
        Err(libc::ESRCH)
    }

    /// The placed program ended: its ghost ends the same way.
    pub(crate) fn finish_ghost(self: &Arc<Self>, pid: u32, status: i32) {
        if self.migrations.body_ended(pid, status) {
            return;
        }
        let order = match WaitState::of(status) {
            WaitState::Exited(code) => Some(Order::Exit(code as u8)),
            WaitState::Killed(signal, _) if status & 0x7f != KILLED => {
                Some(Order::Die(signal as u8))
            }
            _ => None,
        };
        let (handle, placement, process, waiting, may_be_stopped) = {
            let mut ghosts = self.ghosts.lock().unwrap();
            let Some(ghost) = ghosts.by_pid.get_mut(&pid) else { return };
            ghost.finish = order;
            let handle = Arc::clone(&ghost.handle);
            let waiting = ghost.waiting.take();
            (handle, ghost.placement, ghost.process, waiting, ghost.may_be_stopped)
        };
        let Some(order) = order else {
            let _ = pidfd_send_signal(handle.as_fd(), libc::SIGKILL);
            return;
        };
        if let Some(id) = waiting {
            self.end_ghost(id, pid, order);
            return;
        }
        // One that runs needs no question. (Where too many signals wait already, it is asked to report.)
        if !may_be_stopped && tell_end(handle.as_fd(), self.config.exec_cookie, status).is_ok() {
            self.leave_alone(pid, placement);
            self.process_gone(placement);
            return;
        }
        let _ = pidfd_send_signal(handle.as_fd(), DOORBELL);
        // One that was stopped past us takes its order when it goes on, as a native program would end.
        if may_be_stopped && TaskStat::read(process).is_ok_and(|stat| stat.state == b'T') {
            let _ = pidfd_send_signal(handle.as_fd(), libc::SIGCONT);
        }
    }

    /// The placed program stopped (by `signal`) or goes on by itself: its ghost does so, too, for its
    /// parent's wait. Not if an order to stop or go on is on its way that the program had not seen: it
    /// undoes this, or has it done already.
    pub(crate) fn mirror(&self, placement: Placement, signal: i32, order: u32) {
        let pid = self.home.lock().unwrap().pid(placement);
        let Some(pid) = pid else { return };
        let process = self.ghosts.lock().unwrap().get(pid).map(|ghost| ghost.process);
        let heeds = !process.is_some_and(|process| self.seems_orphaned(process));
        let (handle, signal) = {
            let mut ghosts = self.ghosts.lock().unwrap();
            let Some(ghost) = ghosts.by_placement(placement, pid) else { return };
            if ghost.finish.is_some() || ghost.moved != order {
                return;
            }
            ghost.may_be_stopped = true;
            let signal = match signal {
                libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU
                    if heeds && ghost.orders.len() < MAX_ORDERS =>
                {
                    ghost.orders.push((Order::StopBy(signal as u8), None));
                    DOORBELL
                }
                libc::SIGCONT => libc::SIGCONT,
                _ => libc::SIGSTOP,
            };
            (Arc::clone(&ghost.handle), signal)
        };
        let _ = pidfd_send_signal(handle.as_fd(), signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_the_file() {
        assert_eq!(&name_of(b"/usr/bin/true")[..5], b"true\0");
        assert_eq!(&name_of(b"a-name-longer-than-fifteen")[..], b"a-name-longer-t\0");
        assert_eq!(name_of(b"")[0], 0);
    }
}
