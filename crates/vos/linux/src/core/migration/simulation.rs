//! One process moves back and forth between its origin and another node. Steps fail, calls time
//! out, either node crashes, and the notes of the placement protocol are lost or doubled.
//!
//! `DVS_SEED=n` replays one run, `DVS_SEEDS=n` makes n of them.

use super::{Destination, Event, Verdict, wants_another_round};
use crate::core::away::{self, Away, Key};
use crate::core::home::{self, Call, Home};
use crate::core::simulation::{Random, for_each_seed};
use crate::core::{KILLED, MOVED, Placement};
use std::collections::BTreeMap;

const ORIGIN: usize = 0;
const OTHER: usize = 1;
const PID: u32 = 100;
const ATTEMPTS: u32 = 8;
const MAX_STEPS: usize = 20_000;

/// The state of the process's copy on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replica {
    Absent,
    Running,
    /// The source, before the commit.
    Frozen,
    /// The destination, before the commit.
    Held,
}

/// Inputs of one node. Those of a transfer carry its number.
#[derive(Debug, Clone, Copy)]
enum Input {
    Home(home::Event),
    Away(away::Event),
    Migrate,
    /// The final state, with the new placement if the process leaves its origin.
    Restore(u32, Option<Placement>),
    /// The answer to `Restore`. False also stands for a timeout.
    Answer(u32, bool),
    Transfer(u32, Event),
    PeerLost,
    Crash,
}

struct World {
    random: Random,
    time: u64,
    queue: BTreeMap<(u64, u64), (usize, Input)>,
    sent: u64,
    lossy: bool,
    alive: [bool; 2],
    copies: [Replica; 2],
    home: Home,
    away: Away,
    /// The latest placement.
    placement: Placement,
    attempts: u32,
    /// The transfer that a frozen source waits for.
    outgoing: Option<u32>,
    incoming: BTreeMap<u32, Destination>,
    /// The transfer and placement that each node holds a copy for.
    holding: [Option<(u32, Placement)>; 2],
    /// The node that is responsible for the process: the destination of the last commit.
    owner: usize,
    moves: u32,
    exit_status: Option<i32>,
}

fn key(placement: Placement) -> Key {
    Key { home: ORIGIN as u16, placement }
}

impl World {
    fn after(&mut self, most: u64, node: usize, input: Input) {
        self.sent += 1;
        self.queue.insert((self.time + 1 + self.random.below(most), self.sent), (node, input));
    }

    /// Sends a note that its sender repeats, so the network may lose or double it.
    fn note(&mut self, node: usize, input: Input) {
        let copies = if self.lossy { self.random.below(3) } else { 1 };
        (0..copies).for_each(|_| self.after(100, node, input));
    }

    fn at_home(&mut self, event: home::Event) -> Vec<home::Command> {
        use home::Command;
        let commands = self.home.step(event);
        for command in &commands {
            match *command {
                Command::Release { placement, .. } => {
                    self.note(OTHER, Input::Away(away::Event::Release(key(placement))));
                }
                Command::Abort { placement, .. } => {
                    self.note(OTHER, Input::Away(away::Event::Abort(key(placement))));
                }
                Command::Acknowledge { placement, .. } => {
                    self.note(OTHER, Input::Away(away::Event::Acknowledged(key(placement))));
                }
                Command::Drain(placement) => {
                    self.after(40, ORIGIN, Input::Home(home::Event::Drained(placement)));
                }
                Command::Clear(node) => {
                    self.after(40, ORIGIN, Input::Home(home::Event::Cleared(node)));
                }
                Command::Finish { status: MOVED, .. } => {
                    self.decide(ORIGIN, self.placement, Event::Commit);
                }
                Command::Finish { status, .. } => {
                    self.decide(ORIGIN, self.placement, Event::Abort);
                    self.exit_status = Some(status);
                    self.at_home(home::Event::CallerGone { pid: PID });
                }
                _ => {}
            }
        }
        commands
    }

    fn at_other(&mut self, event: away::Event) -> Vec<away::Command> {
        use away::Command;
        let (commands, from) = (self.away.step(event), OTHER as u16);
        for command in &commands {
            match *command {
                Command::Start(key) => self.decide(OTHER, key.placement, Event::Commit),
                Command::Discard(key) => self.decide(OTHER, key.placement, Event::Abort),
                Command::Kill(key) => {
                    self.copies[OTHER] = Replica::Absent;
                    self.at_other(away::Event::Exited(key, KILLED));
                }
                Command::Report(Key { placement, .. }, status) => {
                    self.note(ORIGIN, Input::Home(home::Event::Ended { from, placement, status }));
                }
                Command::Query(Key { placement, .. }) => {
                    self.note(ORIGIN, Input::Home(home::Event::Query { from, placement }));
                }
                _ => {}
            }
        }
        commands
    }

    fn decide(&mut self, node: usize, placement: Placement, event: Event) {
        if let Some((number, _)) = self.holding[node].filter(|held| held.1 == placement) {
            self.transfer(node, number, event);
        }
    }

    fn transfer(&mut self, node: usize, number: u32, event: Event) {
        let verdict = self.incoming.entry(number).or_default().step(event);
        let Some(verdict) =
            verdict.filter(|_| self.holding[node].is_some_and(|held| held.0 == number))
        else {
            return;
        };
        self.holding[node] = None;
        let runs = verdict == Verdict::Run;
        self.copies[node] = if runs { Replica::Running } else { Replica::Absent };
        self.moves += u32::from(runs);
        if node == ORIGIN && runs {
            self.at_home(home::Event::CallerGone { pid: PID });
        } else if node == ORIGIN {
            self.at_home(home::Event::Returning(self.placement, false));
        }
        self.after(50, node, Input::Migrate);
    }

    fn migrate(&mut self, source: usize) {
        if self.copies[source] != Replica::Running || self.attempts == ATTEMPTS {
            return;
        }
        self.attempts += 1;
        let number = self.attempts;
        (self.copies[source], self.outgoing) = (Replica::Frozen, Some(number));
        if source == ORIGIN {
            let exec =
                home::Event::Exec { pid: PID, thread: PID, call: Call(0), node: OTHER as u16 };
            let Some(home::Command::Prepare { placement, .. }) = self.at_home(exec).pop() else {
                panic!("no placement was opened")
            };
            self.placement = placement;
        }
        let departure = (source == ORIGIN).then_some(self.placement);
        self.after(100, 1 - source, Input::Restore(number, departure));
        self.after(1000, source, Input::Answer(number, false));
        self.after(1000, 1 - source, Input::Transfer(number, Event::Timeout));
    }

    fn restore(&mut self, node: usize, number: u32, departure: Option<Placement>) -> bool {
        let is_open = *self.incoming.entry(number).or_default() == Destination::Receiving;
        if !is_open || self.copies[node] != Replica::Absent || self.random.chance(15) {
            return false;
        }
        if let Some(placement) = departure {
            let key = key(placement);
            let commands = self.at_other(away::Event::Prepare { key, lowest_open: placement });
            if !commands.contains(&away::Command::Launch(key)) {
                return false;
            }
            self.at_other(away::Event::Launched(key));
        } else if self.home.ghost(PID).is_some() {
            self.at_home(home::Event::Returning(self.placement, true));
        } else {
            return false;
        }
        self.copies[node] = Replica::Held;
        self.holding[node] = Some((number, departure.unwrap_or(self.placement)));
        self.transfer(node, number, Event::Restored);
        true
    }

    fn answered(&mut self, source: usize, number: u32, is_held: bool) {
        if self.outgoing.take_if(|it| *it == number).is_none()
            || self.copies[source] != Replica::Frozen
        {
            return;
        }
        let placement = self.placement;
        let commits = is_held
            && (source == OTHER || !self.at_home(home::Event::Prepared(placement)).is_empty());
        if commits {
            (self.copies[source], self.owner) = (Replica::Absent, 1 - source);
            if source == ORIGIN {
                self.at_home(home::Event::Converted { pid: PID });
            } else {
                self.at_other(away::Event::Exited(key(placement), MOVED));
            }
            return;
        }
        self.copies[source] = Replica::Running;
        // This note is sent once, over a link that delivers it or loses the node.
        self.after(100, 1 - source, Input::Transfer(number, Event::Abort));
        if source == ORIGIN {
            self.at_home(home::Event::NotPrepared(placement));
        }
        self.after(300, source, Input::Migrate);
    }

    fn handle(&mut self, node: usize, input: Input) {
        match input {
            Input::Home(event) => drop(self.at_home(event)),
            Input::Away(event) => drop(self.at_other(event)),
            Input::Migrate => self.migrate(node),
            Input::Restore(number, departure) => {
                let is_held = self.restore(node, number, departure);
                self.after(100, 1 - node, Input::Answer(number, is_held));
            }
            Input::Answer(number, is_held) => self.answered(node, number, is_held),
            Input::Transfer(number, event) => self.transfer(node, number, event),
            Input::Crash => {
                (self.alive[node], self.copies[node]) = (false, Replica::Absent);
                self.after(300, 1 - node, Input::PeerLost);
            }
            Input::PeerLost => {
                // Nothing more arrives from a node that is lost, and no move to it starts.
                self.queue.retain(|_, it| matches!(it.1, Input::Home(home::Event::Drained(_))));
                self.attempts = ATTEMPTS;
                self.answered(node, self.outgoing.unwrap_or(0), false);
                if node == ORIGIN {
                    self.at_home(home::Event::NodeLost(OTHER as u16));
                } else {
                    self.at_other(away::Event::HomeLost(ORIGIN as u16));
                }
            }
        }
    }

    fn tick(&mut self) {
        for (node, input) in
            [(ORIGIN, Input::Home(home::Event::Tick)), (OTHER, Input::Away(away::Event::Tick))]
        {
            if self.alive[node] {
                self.handle(node, input);
            }
        }
    }

    fn run_until_quiet(&mut self) {
        let mut quiet_ticks = 0;
        for _ in 0..MAX_STEPS {
            if let Some(((time, _), (node, input))) = self.queue.pop_first() {
                (self.time, quiet_ticks) = (time, 0);
                if self.alive[node] {
                    self.handle(node, input);
                }
                if self.random.chance(10) {
                    self.tick();
                }
            } else if quiet_ticks == 3 {
                return;
            } else {
                (self.lossy, quiet_ticks) = (false, quiet_ticks + 1);
                self.tick();
            }
            let other = self.copies[1 - self.owner];
            assert!(matches!(other, Replica::Absent | Replica::Held), "{:?}", self.copies);
        }
        panic!("the protocol does not come to rest");
    }
}

/// Returns the number of moves that succeeded.
fn run(seed: u64) -> u32 {
    let mut random = Random(seed);
    let mut world = World {
        lossy: random.chance(70),
        random,
        time: 0,
        queue: BTreeMap::new(),
        sent: 0,
        alive: [true; 2],
        copies: [Replica::Running, Replica::Absent],
        home: Home::new(1),
        away: Away::new(),
        placement: Placement(0),
        attempts: 0,
        outgoing: None,
        incoming: BTreeMap::new(),
        holding: [None; 2],
        owner: ORIGIN,
        moves: 0,
        exit_status: None,
    };
    world.after(10, ORIGIN, Input::Migrate);
    if world.random.chance(60) {
        let node = world.random.below(2) as usize;
        world.after(2000, node, Input::Crash);
    }
    world.run_until_quiet();
    if !world.alive[ORIGIN] {
        assert_eq!(world.copies, [Replica::Absent; 2], "a process outlived its origin");
    } else if world.alive[world.owner] && world.exit_status.is_none() {
        assert_eq!(world.copies[world.owner], Replica::Running, "{:?}", world.copies);
        assert_eq!(world.copies[1 - world.owner], Replica::Absent, "{:?}", world.copies);
    } else {
        // Only a crash ends it: that of its node, or of the source before the commit arrived.
        assert!(!world.alive[OTHER] && world.moves > 0 || !world.alive[world.owner]);
        assert_eq!((world.exit_status, world.copies), (Some(KILLED), [Replica::Absent; 2]));
    }
    world.moves
}

#[test]
fn at_most_one_copy_runs_and_a_failed_move_resumes_the_source() {
    let mut most_moves = 0;
    for_each_seed(|seed| most_moves = most_moves.max(run(seed)));
    assert!(most_moves > 2 || std::env::var_os("DVS_SEED").is_some(), "nothing moved");
}

#[test]
fn pre_copy_ends_when_rounds_are_small_stop_shrinking_or_are_many() {
    assert!(wants_another_round(&[]) && wants_another_round(&[1 << 30, 1 << 20]));
    assert!(!wants_another_round(&[1 << 30, 4096]) && !wants_another_round(&[0]));
    assert!(!wants_another_round(&[1 << 30, 1 << 30]));
    let halving: Vec<u64> = (0..8).map(|round| 1 << (40 - round)).collect();
    assert!(wants_another_round(&halving[..7]) && !wants_another_round(&halving));
}
