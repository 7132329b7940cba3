//! The side on which a program was started: its caller asks to execute, becomes a ghost, ends as the
//! placed program ends.

use super::{KILLED, MOVED, Placement};
use std::collections::{BTreeMap, HashMap};

/// Most other threads of one caller whose own exec is held while the first one's is decided.
pub const MAX_SIBLINGS: usize = 64;
/// The end of a program that was told to end waits for so many ticks until its output is taken. Natively it may have
/// been waiting for room, and who has sent the signal waits for its end without reading.
pub const DRAIN_TICKS: u8 = 4;
/// The same after `SIGKILL`, whose sender expects no delay: one whole tick, for output that nothing holds up.
pub const KILLED_TICKS: u8 = 1;

/// A trapped call, by the number that the kernel gave its notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Call(pub u64);

/// What happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A process that may be placed on `node` asks to execute a program.
    Exec {
        /// The process.
        pid: u32,
        /// The thread that asks.
        thread: u32,
        /// Its call.
        call: Call,
        /// The node chosen.
        node: u16,
    },
    /// The other node holds the program ready.
    Prepared(Placement),
    /// It does not: the program itself cannot be executed.
    Impossible(Placement, i32),
    /// It does not, or did not answer in time.
    NotPrepared(Placement),
    /// It turned out before anybody was asked that the program has to stay.
    Withdrawn(Placement),
    /// The caller could not be made a ghost; it executes the program itself.
    NotConverted(Placement),
    /// The caller executes the ghost's program: it cannot execute its own any more.
    Converted {
        /// The process.
        pid: u32,
    },
    /// The process is gone: killed before it became a ghost, or its ghost has ended.
    CallerGone {
        /// The process.
        pid: u32,
    },
    /// The other node holds a program and wants to know whether to go on.
    Query {
        /// Who asks.
        from: u16,
        /// About what.
        placement: Placement,
    },
    /// The placed program ended.
    Ended {
        /// Who says so.
        from: u16,
        /// Which.
        placement: Placement,
        /// Wait status.
        status: i32,
    },
    /// All that the program wrote has been written at home.
    Drained(Placement),
    /// A ghost has got a signal by which programs are told to end.
    Signalled {
        /// The process.
        pid: u32,
    },
    /// A node is lost.
    NodeLost(u16),
    /// What a lost node had placed runs nowhere any more.
    Cleared(u16),
    /// Time to repeat what was not answered.
    Tick,
    /// A copy of the placed program is held in its ghost (`true`), or has been discarded again.
    Returning(Placement, bool),
    /// The program has ended, and its node was lost before all its output had arrived.
    Truncated(Placement),
    /// The program has got a signal or changed its session, so a second run would differ.
    Unrepeatable {
        /// The process.
        pid: u32,
    },
    /// Answers [`Command::Retry`]: the ghost is stopped and can repeat the `execve` (`true`), or it cannot.
    /// It may repeat the call only if this yields [`Command::Forget`].
    RetryReady(Placement, bool),
}

/// What is to be done, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Ask the node to prepare the program.
    Prepare {
        /// Which.
        placement: Placement,
        /// Where.
        node: u16,
        /// No placement below this one is open any more.
        lowest_open: Placement,
    },
    /// Make the caller a ghost.
    Convert(Placement),
    /// Let the placed program run. Sent again on [`Event::Query`].
    Release {
        /// Where.
        node: u16,
        /// Which.
        placement: Placement,
    },
    /// End the placed program, held or running.
    Abort {
        /// Where.
        node: u16,
        /// Which.
        placement: Placement,
    },
    /// The call goes on natively.
    Continue(Call),
    /// The call fails.
    Fail(Call, i32),
    /// Write out what the program has written.
    Drain(Placement),
    /// The ghost ends with this wait status.
    Finish {
        /// The process.
        pid: u32,
        /// Wait status.
        status: i32,
    },
    /// The end of the program is known here; the node need not repeat it once more.
    Acknowledge {
        /// Where.
        node: u16,
        /// Which.
        placement: Placement,
    },
    /// Wait until what this lost node had placed has ended on all others; then [`Event::Cleared`].
    Clear(u16),
    /// Nothing of the placement is needed any more.
    Forget(Placement),
    /// Nothing of the program runs any more. Stop its ghost for another attempt; then [`Event::RetryReady`].
    Retry(Placement),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Asked; nobody has changed anything yet.
    Preparing { call: Call },
    /// The program is held; the caller is being made a ghost.
    Converting { call: Call },
    /// Committed: the program runs.
    Ghost,
    /// The program is frozen to migrate into its ghost. Signals wait in the ghost meanwhile.
    Returning,
    /// It ended; its output is on the way.
    Draining { status: i32 },
    /// Its node is lost; what it had placed in turn may still run.
    Lost,
    /// Its ghost is being prepared for another attempt.
    Retrying,
    /// The ghost has been told to end.
    Ending,
    /// The ghost is gone before the program; the program is being ended.
    Orphan,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    pid: u32,
    thread: u32,
    node: u16,
    state: State,
    siblings: Vec<Call>,
    /// The node is lost while the caller is being converted: its ghost dies as soon as it is one.
    lost: bool,
    /// Ticks that are left for draining, where that is bounded: see [`DRAIN_TICKS`].
    patience: Option<u8>,
    retries_left: u8,
    /// See [`Home::reject`].
    is_rejected: bool,
}

/// All placements of one node's programs.
#[derive(Debug, Clone)]
pub struct Home {
    next: u64,
    open: BTreeMap<Placement, Entry>,
    by_pid: HashMap<u32, Placement>,
    retry_limit: u8,
    /// The retries that are left to processes which are repeating their `execve`.
    retried: HashMap<u32, u8>,
}

impl Entry {
    /// Nothing of the program runs any more, and it has no exit status to show.
    fn retry_or_kill(&mut self, placement: Placement, may_retry: bool) -> Command {
        if may_retry {
            self.state = State::Retrying;
            return Command::Retry(placement);
        }
        self.state = State::Ending;
        Command::Finish { pid: self.pid, status: KILLED }
    }
}

impl Home {
    /// Nothing placed. `first`: above every number that an earlier life of this node gave.
    #[must_use]
    pub fn new(first: u64) -> Self {
        Home {
            next: first,
            open: BTreeMap::new(),
            by_pid: HashMap::new(),
            retry_limit: 0,
            retried: HashMap::new(),
        }
    }

    /// Sets how often a program that is placed from now on may start again after the loss of its node.
    pub fn set_retry_limit(&mut self, limit: u8) {
        self.retry_limit = limit;
    }

    /// Number of placements that are not over.
    #[must_use]
    pub fn len(&self) -> usize {
        self.open.len()
    }

    /// Whether nothing is placed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether [`Event::Tick`] has anything to do.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.open.keys().any(|placement| self.waits_for(*placement))
    }

    /// The same for one placement.
    #[must_use]
    pub fn waits_for(&self, placement: Placement) -> bool {
        self.open.get(&placement).is_some_and(|entry| match entry.state {
            State::Draining { .. } => entry.patience.is_some(),
            State::Ghost | State::Returning => entry.is_rejected,
            state => state == State::Orphan,
        })
    }

    /// Where the program of a ghost runs, and by which number; `None` before the commit and after
    /// the end.
    #[must_use]
    pub fn ghost(&self, pid: u32) -> Option<(u16, Placement)> {
        let placement = *self.by_pid.get(&pid)?;
        let entry = self.open.get(&placement)?;
        (entry.state == State::Ghost).then_some((entry.node, placement))
    }

    /// Whether a placed program has a retry left. Once false, it stays so.
    #[must_use]
    pub fn has_retry_left(&self, placement: Placement) -> bool {
        self.open.get(&placement).is_some_and(|entry| entry.retries_left > 0)
    }

    /// The process of a placement.
    #[must_use]
    pub fn pid(&self, placement: Placement) -> Option<u32> {
        self.open.get(&placement).map(|entry| entry.pid)
    }

    /// Whether a placement that began before this one is undecided: its caller is no ghost yet.
    #[must_use]
    pub fn is_undecided_before(&self, placement: Placement) -> bool {
        let undecided = |entry: &Entry| {
            matches!(entry.state, State::Preparing { .. } | State::Converting { .. })
        };
        self.open.range(..placement).any(|(_, entry)| undecided(entry))
    }

    /// All ghosts whose programs run: pid, node, placement.
    pub fn ghosts(&self) -> impl Iterator<Item = (u32, u16, Placement)> + '_ {
        self.open
            .iter()
            .filter(|(_, entry)| entry.state == State::Ghost)
            .map(|(placement, entry)| (entry.pid, entry.node, *placement))
    }

    /// Makes a program whose result is wrong count as killed, whatever its exit status. Its ghost still waits for its
    /// end and its output. Returns the node that must abort it, or `None` if it is neither running nor draining.
    pub fn reject(&mut self, placement: Placement) -> Option<u16> {
        let entry = self.open.get_mut(&placement)?;
        match &mut entry.state {
            State::Ghost => {}
            State::Draining { status } if *status != MOVED => *status = KILLED,
            _ => return None,
        }
        (entry.is_rejected, entry.retries_left) = (true, 0);
        Some(entry.node)
    }

    /// Whether [`Home::reject`] has accepted this placement.
    #[must_use]
    pub fn is_rejected(&self, placement: Placement) -> bool {
        self.open.get(&placement).is_some_and(|entry| entry.is_rejected)
    }

    /// One event; the commands are to be carried out in order.
    pub fn step(&mut self, event: Event) -> Vec<Command> {
        match event {
            Event::Exec { pid, thread, call, node } => self.exec(pid, thread, call, node),
            Event::Prepared(placement) => self.prepared(placement),
            Event::Impossible(placement, errno) => self.not_placed(placement, Some(errno), false),
            Event::NotPrepared(placement) => self.not_placed(placement, None, true),
            Event::Withdrawn(placement) => self.not_placed(placement, None, false),
            Event::NotConverted(placement) => self.not_converted(placement),
            Event::Converted { pid } => self.converted(pid),
            Event::CallerGone { pid } => self.caller_gone(pid),
            Event::Query { from, placement } => self.query(from, placement),
            Event::Ended { from, placement, status } => self.ended(from, placement, status),
            Event::Drained(placement) => self.drained(placement, true),
            Event::Truncated(placement) => self.drained(placement, false),
            Event::Unrepeatable { pid } => {
                if let Some(entry) = self.by_pid.get(&pid).and_then(|it| self.open.get_mut(it)) {
                    entry.retries_left = 0;
                }
                Vec::new()
            }
            Event::RetryReady(placement, is_ready) => self.retry_ready(placement, is_ready),
            Event::Signalled { pid } => {
                if let Some(entry) = self.by_pid.get(&pid).and_then(|it| self.open.get_mut(it)) {
                    entry.patience.get_or_insert(DRAIN_TICKS);
                }
                Vec::new()
            }
            Event::NodeLost(node) => self.node_lost(node),
            Event::Cleared(node) => self.cleared(node),
            Event::Tick => self.tick(),
            Event::Returning(placement, is_held) => {
                if let Some(entry) = self.open.get_mut(&placement)
                    && matches!(entry.state, State::Ghost | State::Returning)
                {
                    entry.state = if is_held { State::Returning } else { State::Ghost };
                }
                Vec::new()
            }
        }
    }

    fn exec(&mut self, pid: u32, thread: u32, call: Call, node: u16) -> Vec<Command> {
        let mut commands = Vec::new();
        if let Some(placement) = self.by_pid.get(&pid).copied() {
            let entry = self.open.get_mut(&placement).expect("by_pid names open placements");
            let undecided =
                matches!(entry.state, State::Preparing { .. } | State::Converting { .. });
            if undecided && entry.thread != thread {
                // The kernel lets one exec win and kills the other threads: this one waits for the
                // first one's fate, or its own exec would kill the thread that is being converted.
                if entry.siblings.len() >= MAX_SIBLINGS {
                    return vec![Command::Fail(call, libc::EAGAIN)];
                }
                entry.siblings.push(call);
                return Vec::new();
            }
            // The pid has a new owner, or the thread repeats its call: the old attempt is over.
            commands.extend(self.caller_gone(pid));
        }
        let placement = Placement(self.next);
        self.next += 1;
        let state = State::Preparing { call };
        let entry = Entry {
            pid,
            thread,
            node,
            state,
            siblings: Vec::new(),
            lost: false,
            patience: None,
            retries_left: self.retried.remove(&pid).unwrap_or(self.retry_limit),
            is_rejected: false,
        };
        self.open.insert(placement, entry);
        self.by_pid.insert(pid, placement);
        commands.push(Command::Prepare { placement, node, lowest_open: self.lowest_open() });
        commands
    }

    fn lowest_open(&self) -> Placement {
        self.open.keys().next().copied().unwrap_or(Placement(self.next))
    }

    fn prepared(&mut self, placement: Placement) -> Vec<Command> {
        let Some(entry) = self.open.get_mut(&placement) else { return Vec::new() };
        let State::Preparing { call } = entry.state else { return Vec::new() };
        entry.state = State::Converting { call };
        vec![Command::Convert(placement)]
    }

    fn not_placed(
        &mut self,
        placement: Placement,
        errno: Option<i32>,
        abort: bool,
    ) -> Vec<Command> {
        let Some(entry) = self.open.get(&placement) else { return Vec::new() };
        let State::Preparing { call } = entry.state else { return Vec::new() };
        let entry = self.remove(placement).expect("it is there");
        let mut commands = Vec::new();
        if abort {
            commands.push(Command::Abort { node: entry.node, placement });
        }
        commands.push(match errno {
            Some(errno) => Command::Fail(call, errno),
            None => Command::Continue(call),
        });
        commands.extend(entry.siblings.into_iter().map(Command::Continue));
        commands.push(Command::Forget(placement));
        commands
    }

    fn not_converted(&mut self, placement: Placement) -> Vec<Command> {
        let Some(entry) = self.open.get(&placement) else { return Vec::new() };
        let State::Converting { call } = entry.state else { return Vec::new() };
        let entry = self.remove(placement).expect("it is there");
        let mut commands = vec![
            Command::Abort { node: entry.node, placement },
            // Where the call has been answered already this finds nobody, which is harmless.
            Command::Continue(call),
        ];
        commands.extend(entry.siblings.into_iter().map(Command::Continue));
        commands.push(Command::Forget(placement));
        commands
    }

    /// The commit: from now on only the placed program can run.
    fn converted(&mut self, pid: u32) -> Vec<Command> {
        let Some(placement) = self.by_pid.get(&pid).copied() else { return Vec::new() };
        let entry = self.open.get_mut(&placement).expect("by_pid names open placements");
        if !matches!(entry.state, State::Converting { .. }) {
            return Vec::new();
        }
        // Other threads that asked have been killed by the ghost's exec.
        entry.siblings.clear();
        if entry.lost {
            return vec![entry.retry_or_kill(placement, self.retry_limit > 0)];
        }
        entry.state = State::Ghost;
        vec![Command::Release { node: entry.node, placement }]
    }

    fn caller_gone(&mut self, pid: u32) -> Vec<Command> {
        let Some(placement) = self.by_pid.remove(&pid) else { return Vec::new() };
        let entry = self.open.get_mut(&placement).expect("by_pid names open placements");
        let abort = Command::Abort { node: entry.node, placement };
        match entry.state {
            State::Ghost | State::Returning => {
                entry.state = State::Orphan;
                vec![abort]
            }
            State::Preparing { .. } | State::Converting { .. } => {
                let siblings = std::mem::take(&mut entry.siblings);
                self.open.remove(&placement);
                let mut commands = vec![abort];
                commands.extend(siblings.into_iter().map(Command::Continue));
                commands.push(Command::Forget(placement));
                commands
            }
            State::Draining { .. }
            | State::Lost
            | State::Retrying
            | State::Ending
            | State::Orphan => {
                self.open.remove(&placement);
                vec![Command::Forget(placement)]
            }
        }
    }

    fn query(&mut self, from: u16, placement: Placement) -> Vec<Command> {
        match self.open.get(&placement) {
            Some(entry) if entry.node != from => Vec::new(),
            Some(entry) => match entry.state {
                State::Preparing { .. } | State::Converting { .. } => Vec::new(),
                State::Ghost | State::Returning => vec![Command::Release { node: from, placement }],
                _ => vec![Command::Abort { node: from, placement }],
            },
            None => vec![Command::Abort { node: from, placement }],
        }
    }

    /// The first report is not acknowledged: the next program that is prepared there says which placements
    /// are over, and only without one the report is repeated.
    fn ended(&mut self, from: u16, placement: Placement, status: i32) -> Vec<Command> {
        let acknowledge = Command::Acknowledge { node: from, placement };
        let Some(entry) = self.open.get_mut(&placement) else { return vec![acknowledge] };
        if entry.node != from {
            return Vec::new();
        }
        match entry.state {
            State::Ghost | State::Returning if entry.is_rejected => {
                entry.state = State::Draining { status: KILLED };
                vec![Command::Drain(placement)]
            }
            State::Ghost | State::Returning => {
                entry.state = State::Draining { status };
                if libc::WIFSIGNALED(status) {
                    entry.patience =
                        Some(if status == KILLED { KILLED_TICKS } else { DRAIN_TICKS });
                }
                vec![Command::Drain(placement)]
            }
            State::Orphan => {
                self.open.remove(&placement);
                vec![acknowledge, Command::Forget(placement)]
            }
            State::Draining { .. } | State::Lost | State::Retrying | State::Ending => {
                vec![acknowledge]
            }
            // Somebody has killed what was held. That is told again when there is a ghost to end.
            State::Preparing { .. } | State::Converting { .. } => Vec::new(),
        }
    }

    fn drained(&mut self, placement: Placement, is_complete: bool) -> Vec<Command> {
        let Some(entry) = self.open.get_mut(&placement) else { return Vec::new() };
        let State::Draining { status } = entry.state else { return Vec::new() };
        if !is_complete {
            return vec![entry.retry_or_kill(placement, self.retry_limit > 0 && status != MOVED)];
        }
        entry.state = State::Ending;
        vec![Command::Finish { pid: entry.pid, status }]
    }

    fn node_lost(&mut self, node: u16) -> Vec<Command> {
        let placements: Vec<Placement> = self
            .open
            .iter()
            .filter(|(_, entry)| entry.node == node)
            .map(|(placement, _)| *placement)
            .collect();
        let (mut commands, mut clear) = (Vec::new(), None);
        for placement in placements {
            let entry = self.open.get_mut(&placement).expect("collected above");
            match entry.state {
                State::Preparing { .. } => {
                    commands.extend(self.not_placed(placement, None, false));
                }
                State::Converting { .. } => entry.lost = true,
                State::Ghost | State::Returning => {
                    entry.state = State::Lost;
                    clear = Some(Command::Clear(node));
                }
                // The drain ends by itself, and says whether output is missing.
                State::Draining { .. } | State::Lost | State::Retrying | State::Ending => {}
                State::Orphan => {
                    self.open.remove(&placement);
                    commands.push(Command::Forget(placement));
                }
            }
        }
        commands.extend(clear);
        commands
    }

    fn cleared(&mut self, node: u16) -> Vec<Command> {
        let lost = self.open.iter_mut().filter(|it| it.1.node == node && it.1.state == State::Lost);
        lost.map(|(placement, entry)| entry.retry_or_kill(*placement, self.retry_limit > 0))
            .collect()
    }

    fn retry_ready(&mut self, placement: Placement, is_ready: bool) -> Vec<Command> {
        let Some(entry) = self.open.get_mut(&placement).filter(|it| it.state == State::Retrying)
        else {
            return Vec::new();
        };
        if !is_ready || entry.retries_left == 0 {
            return vec![entry.retry_or_kill(placement, false)];
        }
        self.retried.insert(entry.pid, entry.retries_left - 1);
        self.remove(placement);
        vec![Command::Forget(placement)]
    }

    fn tick(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        for (placement, entry) in &mut self.open {
            let abort = Command::Abort { node: entry.node, placement: *placement };
            match (entry.state, &mut entry.patience) {
                (State::Orphan, _) => commands.push(abort),
                (State::Ghost | State::Returning, _) if entry.is_rejected => commands.push(abort),
                // The rest of its output still follows.
                (State::Draining { status }, Some(0)) => {
                    entry.state = State::Ending;
                    commands.push(Command::Finish { pid: entry.pid, status });
                }
                (State::Draining { .. }, Some(left)) => *left -= 1,
                _ => {}
            }
        }
        commands
    }

    fn remove(&mut self, placement: Placement) -> Option<Entry> {
        let entry = self.open.remove(&placement)?;
        self.by_pid.remove(&entry.pid);
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exec(home: &mut Home, pid: u32, thread: u32, call: u64) -> Vec<Command> {
        home.step(Event::Exec { pid, thread, call: Call(call), node: 2 })
    }

    #[test]
    fn a_program_is_released_when_its_caller_cannot_run_it() {
        let mut home = Home::new(10);
        let placement = Placement(10);
        let prepare = Command::Prepare { placement, node: 2, lowest_open: placement };
        assert_eq!(exec(&mut home, 50, 50, 1), vec![prepare]);
        assert_eq!(home.step(Event::Converted { pid: 50 }), vec![], "not prepared yet");
        assert_eq!(home.step(Event::Prepared(placement)), vec![Command::Convert(placement)]);
        assert_eq!(home.step(Event::Query { from: 2, placement }), vec![], "undecided");
        let release = Command::Release { node: 2, placement };
        assert!(home.is_undecided_before(Placement(11)) && !home.is_undecided_before(placement));
        assert_eq!(home.step(Event::Converted { pid: 50 }), vec![release]);
        assert_eq!(home.step(Event::Converted { pid: 50 }), vec![], "once");
        assert!(!home.is_undecided_before(Placement(11)));
        assert_eq!(home.ghost(50), Some((2, placement)));
        let ended = Event::Ended { from: 2, placement, status: 0x700 };
        assert_eq!(home.step(ended), vec![Command::Drain(placement)]);
        assert_eq!(home.step(ended), vec![Command::Acknowledge { node: 2, placement }]);
        assert_eq!(
            home.step(Event::Drained(placement)),
            vec![Command::Finish { pid: 50, status: 0x700 }]
        );
        assert_eq!(home.step(Event::CallerGone { pid: 50 }), vec![Command::Forget(placement)]);
        assert!(home.is_empty());
    }

    #[test]
    fn only_who_was_told_to_end_does_not_wait_for_a_reader_for_ever() {
        for (status, signalled) in [(0, false), (0, true), (libc::SIGTERM, false), (KILLED, true)] {
            let (mut home, placement) = (Home::new(1), Placement(1));
            exec(&mut home, 50, 50, 1);
            home.step(Event::Prepared(placement));
            home.step(Event::Converted { pid: 50 });
            home.step(Event::Ended { from: 2, placement, status });
            if signalled {
                home.step(Event::Signalled { pid: 50 });
            }
            let bounded = signalled || status != 0;
            assert_eq!(home.waits(), bounded);
            let ticks = if status == KILLED { KILLED_TICKS } else { DRAIN_TICKS };
            (0..ticks).for_each(|_| assert_eq!(home.step(Event::Tick), vec![]));
            let finish = vec![Command::Finish { pid: 50, status }];
            let (last, drained) = (home.step(Event::Tick), home.step(Event::Drained(placement)));
            assert_eq!((last, drained), if bounded { (finish, vec![]) } else { (vec![], finish) });
        }
    }

    #[test]
    fn a_rejected_program_counts_as_killed_after_its_output() {
        for (status, has_ended) in [(0, true), (0, false), (KILLED, false), (MOVED, false)] {
            let (mut home, placement) = (Home::new(1), Placement(1));
            exec(&mut home, 50, 50, 1);
            home.step(Event::Prepared(placement));
            home.step(Event::Converted { pid: 50 });
            let ended = Event::Ended { from: 2, placement, status };
            if has_ended {
                home.step(ended);
            }
            assert_eq!(home.reject(placement), Some(2));
            if !has_ended {
                assert!(home.waits());
                assert_eq!(home.step(Event::Tick), vec![Command::Abort { node: 2, placement }]);
                assert_eq!(home.step(ended), vec![Command::Drain(placement)]);
            }
            assert!(!home.waits(), "no timeout overtakes the output");
            let finish = Command::Finish { pid: 50, status: KILLED };
            assert_eq!(home.step(Event::Drained(placement)), vec![finish]);
        }
    }

    #[test]
    fn the_end_of_a_held_program_is_heard_of_when_there_is_a_ghost() {
        let mut home = Home::new(1);
        let placement = Placement(1);
        exec(&mut home, 50, 50, 1);
        let ended = Event::Ended { from: 2, placement, status: KILLED };
        assert_eq!(home.step(ended), vec![], "not acknowledged, so it is repeated");
        home.step(Event::Prepared(placement));
        assert_eq!(home.step(ended), vec![]);
        home.step(Event::Converted { pid: 50 });
        assert_eq!(home.step(ended), vec![Command::Drain(placement)]);
    }

    #[test]
    fn racing_threads_wait_for_the_first() {
        let mut home = Home::new(1);
        let placement = Placement(1);
        exec(&mut home, 50, 50, 1);
        assert_eq!(exec(&mut home, 50, 51, 2), vec![]);
        assert_eq!(
            home.step(Event::NotPrepared(placement)),
            vec![
                Command::Abort { node: 2, placement },
                Command::Continue(Call(1)),
                Command::Continue(Call(2)),
                Command::Forget(placement)
            ]
        );
        exec(&mut home, 50, 50, 3);
        for sibling in 0..MAX_SIBLINGS as u64 {
            assert_eq!(exec(&mut home, 50, 51, 10 + sibling), vec![]);
        }
        assert_eq!(exec(&mut home, 50, 51, 99), vec![Command::Fail(Call(99), libc::EAGAIN)]);
    }

    #[test]
    fn a_repeated_call_starts_anew() {
        let mut home = Home::new(1);
        exec(&mut home, 50, 50, 1);
        home.step(Event::Prepared(Placement(1)));
        let commands = exec(&mut home, 50, 50, 2);
        assert!(commands.contains(&Command::Abort { node: 2, placement: Placement(1) }));
        assert!(matches!(commands.last(), Some(Command::Prepare { placement: Placement(2), .. })));
    }

    #[test]
    fn a_lost_node_kills_ghosts_and_sends_the_undecided_home() {
        let mut home = Home::new(1);
        exec(&mut home, 50, 50, 1);
        exec(&mut home, 60, 60, 2);
        home.step(Event::Prepared(Placement(2)));
        exec(&mut home, 70, 70, 3);
        home.step(Event::Prepared(Placement(3)));
        home.step(Event::Converted { pid: 70 });
        let commands = home.step(Event::NodeLost(2));
        assert!(commands.contains(&Command::Continue(Call(1))));
        assert_eq!(commands.last(), Some(&Command::Clear(2)));
        assert_eq!(home.step(Event::Cleared(3)), vec![]);
        assert_eq!(home.step(Event::Cleared(2)), vec![Command::Finish { pid: 70, status: KILLED }]);
        assert_eq!(
            home.step(Event::Converted { pid: 60 }),
            vec![Command::Finish { pid: 60, status: KILLED }]
        );
    }

    #[test]
    fn a_loss_during_conversion_or_the_drain_is_retried() {
        let mut home = Home::new(1);
        home.set_retry_limit(1);
        let (first, second) = (Placement(1), Placement(2));
        exec(&mut home, 50, 50, 1);
        home.step(Event::Prepared(first));
        assert_eq!(home.step(Event::NodeLost(2)), vec![]);
        assert_eq!(home.step(Event::Converted { pid: 50 }), vec![Command::Retry(first)]);
        assert_eq!(home.step(Event::RetryReady(first, true)), vec![Command::Forget(first)]);
        exec(&mut home, 50, 50, 2);
        home.step(Event::Prepared(second));
        home.step(Event::Converted { pid: 50 });
        home.step(Event::Ended { from: 2, placement: second, status: 0 });
        assert_eq!(home.step(Event::Truncated(second)), vec![Command::Retry(second)]);
        let killed = Command::Finish { pid: 50, status: KILLED };
        assert_eq!(home.step(Event::RetryReady(second, true)), vec![killed], "no retry is left");
    }

    #[test]
    fn an_orphan_is_ended_until_its_end_is_known() {
        let mut home = Home::new(1);
        let placement = Placement(1);
        exec(&mut home, 50, 50, 1);
        home.step(Event::Prepared(placement));
        home.step(Event::Converted { pid: 50 });
        let abort = Command::Abort { node: 2, placement };
        assert_eq!(home.step(Event::CallerGone { pid: 50 }), vec![abort]);
        assert_eq!(home.step(Event::Tick), vec![abort]);
        home.step(Event::Ended { from: 2, placement, status: KILLED });
        assert!(home.is_empty());
    }
}
