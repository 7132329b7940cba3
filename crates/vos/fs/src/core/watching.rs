//! Who is told of what others change, and in what order.
//!
//! A kernel tells its programs (`inotify`) of what is changed through it, and of nothing else. So a client
//! whose programs watch files hears from here what others do. It hears of a change only when it can see it:
//! when it has confirmed the recall that the change has caused there. Everything before must be told first, so
//! that the order is that in which the tree did it.
//!
//! Who makes, removes or moves a name or sets attributes waits until the watchers have been told: so they hear of it
//! before anything that is done because of it, wherever. What is written and closed is told soon; it is gathered for a
//! moment, in which many writes become one. A client asks once that all of it be told (`Operation::Settle`) when a
//! program has ended there, or goes on elsewhere. Where nobody watches all of this costs nothing.

use super::interest::Instant;
use crate::messages::{Change, ClientId, InodeId, Named, Notice, Stale, Touch, Watched};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

/// Least time between two notices to one client that nobody waits for, milliseconds.
pub const GATHER: Instant = 5;
/// Longest wait of a change until it was told, milliseconds.
pub const TOLD_WITHIN: Instant = 1_000;
/// Most changes that wait for one client: eight times what `inotify` keeps by default, since to repeat a change takes
/// longer than to make it. With more all of them are dropped, and the client hears that they were.
pub const MAX_CHANGES: usize = 131_072;
/// Most changes of one notice.
pub const MAX_TOLD: usize = 256;
/// Most files open for writing whose names are remembered.
const MAX_PLACES: usize = 65_536;
/// How far back it is looked whether a change is one that waits already.
const LOOK_BACK: usize = 64;

#[derive(Debug)]
struct Waiting {
    /// None: something only wants to be confirmed.
    change: Option<Change>,
    /// The recall that must be confirmed before.
    after: Option<u64>,
    /// What the client confirms when it has told it; somebody waits for that.
    confirm: Option<u64>,
}

#[derive(Debug)]
struct Line {
    watched: Watched,
    waiting: VecDeque<Waiting>,
    lost: bool,
    /// Of dropped changes.
    confirm: Vec<u64>,
    /// Notices so far.
    told: u64,
    /// When the next notice may go.
    next: Instant,
}

/// The clients that are told.
#[derive(Debug, Default)]
pub(super) struct Watching {
    lines: BTreeMap<ClientId, Line>,
    /// By which names files are open for writing, since closing one names none.
    places: HashMap<InodeId, Named>,
}

fn object(change: &Change) -> Option<InodeId> {
    match change {
        Change::Made { .. } => None,
        Change::Removed { inode, .. } | Change::Moved { inode, .. } => *inode,
        Change::Touched { inode, .. } => Some(*inode),
    }
}

/// Whether who makes a change waits until it was told.
pub(super) fn is_waited_for(change: &Change) -> bool {
    !matches!(change, Change::Touched { how, .. } if *how != Touch::Attributes)
}

/// What a kernel needs the lock of to tell a change.
pub(super) fn locked_for(change: &Change) -> Vec<Stale> {
    let name = |place: &Named| Stale::Name(place.parent, place.name.clone());
    match change {
        Change::Made { place, .. } | Change::Removed { place, .. } => vec![name(place)],
        Change::Moved { from, to, .. } => vec![name(from), name(to)],
        Change::Touched { inode, how: Touch::Attributes, .. } => vec![Stale::Content(*inode)],
        // To open a file takes no lock, and the client must be able to rely on its attributes meanwhile.
        Change::Touched { .. } => Vec::new(),
    }
}

impl Line {
    fn new(watched: Watched) -> Line {
        Line {
            watched,
            waiting: VecDeque::new(),
            lost: false,
            confirm: Vec::new(),
            told: 0,
            next: 0,
        }
    }

    fn add(
        &mut self,
        change: &Change,
        (after, confirm): (Option<u64>, Option<u64>),
        confirmed: impl Fn(u64) -> bool,
    ) {
        if let Change::Touched { inode, how: Touch::Content, .. } = change {
            let recent = self.waiting.iter_mut().rev().take(LOOK_BACK);
            let mut same = recent.filter(|it| it.change.as_ref().and_then(object) == Some(*inode));
            let is_same = |it: &&mut Waiting| it.change.as_ref() == Some(change);
            if let Some(last) = same.next().filter(is_same) {
                if after.is_none() {
                    // That one will be told later than now.
                    return;
                }
                // Two may wait for a recall; a single one would be put off by each further change.
                let waits = |it: &&mut Waiting| it.after.is_some_and(|number| !confirmed(number));
                if waits(&last) && same.next().filter(is_same).is_some_and(|it| waits(&it)) {
                    last.after = after;
                    return;
                }
            }
        }
        if self.waiting.len() >= MAX_CHANGES {
            self.confirm.extend(self.waiting.drain(..).filter_map(|it| it.confirm));
            self.lost = true;
        }
        self.waiting.push_back(Waiting { change: Some(change.clone()), after, confirm });
    }

    fn is_wanted(&self) -> bool {
        self.watched != Watched::Nothing
    }

    /// How many changes can be told.
    fn ready(&self, confirmed: impl Fn(u64) -> bool) -> usize {
        let can = |it: &&Waiting| it.after.is_none_or(&confirmed);
        self.waiting.iter().take(MAX_TOLD).take_while(can).count()
    }

    /// When the next notice is due, if there is something to tell.
    fn due(&self, confirmed: impl Fn(u64) -> bool) -> Option<Instant> {
        let ready = self.ready(confirmed);
        if self.waiting.iter().take(ready).any(|it| it.confirm.is_some()) {
            return Some(0);
        }
        (self.lost || ready > 0).then_some(self.next)
    }
}

impl Watching {
    /// Whether anybody is told of anything.
    pub(super) fn any(&self) -> bool {
        self.lines.values().any(Line::is_wanted)
    }

    /// Whether another client than this one is.
    pub(super) fn others(&self, client: ClientId) -> bool {
        self.those_but(client).next().is_some()
    }

    /// What is watched by anybody.
    pub(super) fn all(&self) -> Watched {
        let mut all = HashSet::new();
        for line in self.lines.values() {
            match &line.watched {
                Watched::Nothing => {}
                Watched::Everything => return Watched::Everything,
                Watched::These(these) => all.extend(these),
            }
        }
        if all.is_empty() { Watched::Nothing } else { Watched::These(all) }
    }

    /// More was changed than is known.
    pub(super) fn lose(&mut self) {
        let wanted = self.lines.values_mut().filter(|line| line.is_wanted());
        wanted.for_each(|line| line.lost = true);
    }

    /// The clients that are told, but this one.
    pub(super) fn those_but(&self, client: ClientId) -> impl Iterator<Item = ClientId> {
        let wanted = self.lines.iter().filter(|(_, line)| line.is_wanted());
        wanted.map(|(other, _)| *other).filter(move |other| *other != client)
    }

    /// The client wants to be told, or no longer. Answers to which of `all` clients it is news whether others
    /// are told.
    pub(super) fn set(
        &mut self,
        client: ClientId,
        wanted: Watched,
        all: impl Iterator<Item = ClientId>,
    ) -> Vec<ClientId> {
        let wants = self.lines.iter().filter(|(_, line)| line.is_wanted());
        let before: BTreeSet<ClientId> = wants.map(|(client, _)| *client).collect();
        if let Some(line) = self.lines.get_mut(&client) {
            if wanted == Watched::Nothing {
                line.waiting.iter_mut().for_each(|it| it.change = None);
            }
            line.watched = wanted;
        } else if wanted != Watched::Nothing {
            self.lines.insert(client, Line::new(wanted));
        }
        if !self.any() {
            self.places = HashMap::new();
        }
        let had = |one: ClientId| before.iter().any(|other| *other != one);
        all.filter(|one| had(*one) != self.others(*one)).collect()
    }

    /// The clients that are to hear of a change by this one.
    pub(super) fn concerned(&self, by: ClientId, change: &Change) -> Vec<ClientId> {
        let others = self.lines.iter().filter(|(client, _)| **client != by);
        let concerned = others.filter(|(_, line)| line.watched.concerns(change));
        concerned.map(|(client, _)| *client).collect()
    }

    /// The client is to hear of a change after it has confirmed the recall `after`, and confirms that it has told
    /// it by the number `confirm`. `confirmed` says which recalls are over.
    pub(super) fn add(
        &mut self,
        client: ClientId,
        change: &Change,
        numbers: (Option<u64>, Option<u64>),
        confirmed: impl Fn(u64) -> bool,
    ) {
        if let Some(line) = self.lines.get_mut(&client) {
            line.add(change, numbers, confirmed);
        }
    }

    /// Remembers names, and says the ones that are missing. False: nobody wants to hear of this.
    pub(super) fn learn(&mut self, change: &mut Change) -> bool {
        match change {
            Change::Touched { inode, place: Some(place), how: Touch::Opened } => {
                if self.places.len() >= MAX_PLACES {
                    self.places.clear();
                }
                self.places.insert(*inode, place.clone());
                false
            }
            Change::Touched { how: Touch::Opened, .. } => false,
            Change::Touched { inode, place: place @ None, .. } => {
                *place = self.places.get(inode).cloned();
                true
            }
            Change::Moved { to, inode: Some(inode), .. } => {
                if let Some(place) = self.places.get_mut(inode) {
                    *place = to.clone();
                }
                true
            }
            _ => true,
        }
    }

    /// Nobody has the file open for writing any more.
    pub(super) fn forget(&mut self, inode: InodeId) {
        self.places.remove(&inode);
    }

    /// The client is to confirm that it has told everything until now.
    pub(super) fn add_question(&mut self, client: ClientId, confirm: u64) {
        if let Some(line) = self.lines.get_mut(&client) {
            let confirm = Some(confirm);
            line.waiting.push_back(Waiting { change: None, after: None, confirm });
        }
    }

    /// The client is gone.
    pub(super) fn end(&mut self, client: ClientId) {
        self.lines.remove(&client);
    }

    /// What can be told now.
    pub(super) fn take(
        &mut self,
        now: Instant,
        confirmed: impl Fn(u64) -> bool,
    ) -> Vec<(ClientId, Notice)> {
        let mut told = Vec::new();
        for (client, line) in &mut self.lines {
            if line.due(&confirmed).is_none_or(|due| now < due) {
                continue;
            }
            let count = line.ready(&confirmed);
            let mut confirm = std::mem::take(&mut line.confirm);
            let mut changes = Vec::with_capacity(count);
            for waiting in line.waiting.drain(..count) {
                confirm.extend(waiting.confirm);
                changes.extend(waiting.change);
            }
            let lost = std::mem::take(&mut line.lost);
            line.next = now + GATHER;
            line.told += 1;
            let number = line.told;
            told.push((*client, Notice::Changed { number, changes, lost, confirm }));
        }
        told
    }

    /// When [`Watching::take`] has something.
    pub(super) fn next_deadline(&self, confirmed: impl Fn(u64) -> bool) -> Option<Instant> {
        self.lines.values().filter_map(|line| line.due(&confirmed)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ClientId = ClientId { node: 1, incarnation: 1 };
    const B: ClientId = ClientId { node: 2, incarnation: 1 };

    fn inode(number: u64) -> InodeId {
        InodeId { number, generation: 0 }
    }

    fn named(name: &str) -> Named {
        Named { parent: inode(1), name: name.into() }
    }

    fn made(name: &str) -> Change {
        Change::Made { place: named(name), directory: false }
    }

    fn touched(number: u64, name: &str, how: Touch) -> Change {
        Change::Touched { inode: inode(number), place: Some(named(name)), how }
    }

    fn watched_by_a() -> Watching {
        let mut watching = Watching::default();
        let news = watching.set(A, Watched::Everything, [A, B].into_iter());
        assert_eq!(news, [B], "its own watching is no news");
        watching
    }

    fn told(watching: &mut Watching, now: Instant, confirmed: &[u64]) -> Vec<Change> {
        let mut all = watching.take(now, |number| confirmed.contains(&number));
        assert!(all.len() <= 1);
        match all.pop() {
            Some((A, Notice::Changed { changes, lost: false, .. })) => changes,
            None => Vec::new(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn nothing_stays_due_when_the_last_client_stops_watching() {
        let mut core = crate::core::Core::new(1, None);
        core.watching = watched_by_a();
        core.watching.add(A, &made("x"), (None, None), |_| false);
        core.watching.set(A, Watched::Nothing, [A, B].into_iter());
        core.step(GATHER, crate::core::Event::Tick);
        assert_eq!(core.next_deadline(), None);
    }

    #[test]
    fn nothing_is_told_before_it_can_be_seen_nor_out_of_order() {
        let mut watching = watched_by_a();
        watching.add(A, &made("x"), (Some(7), None), |_| false);
        watching.add(A, &made("y"), (None, None), |_| false);
        assert_eq!(watching.next_deadline(|_| false), None);
        assert_eq!(told(&mut watching, 10, &[]), []);
        assert_eq!(told(&mut watching, 10, &[7]), [made("x"), made("y")]);
        watching.add(A, &made("z"), (None, None), |_| false);
        assert_eq!(told(&mut watching, 11, &[]), [], "gathered for a moment");
        assert_eq!(watching.next_deadline(|_| false), Some(10 + GATHER));
        watching.add(A, &made("urgent"), (None, Some(9)), |_| false);
        let changes = vec![made("z"), made("urgent")];
        watching.add_question(A, 10);
        let all = watching.take(11, |_| false);
        let (number, lost, confirm) = (2, false, vec![9, 10]);
        assert_eq!(all, [(A, Notice::Changed { number, changes, lost, confirm })]);
    }

    #[test]
    fn what_anybody_watches_is_known_and_all_hear_when_something_was_lost() {
        let mut watching = Watching::default();
        assert_eq!(watching.all(), Watched::Nothing);
        watching.set(A, Watched::These(HashSet::from([1, 2])), [A, B].into_iter());
        watching.set(B, Watched::These(HashSet::from([2, 3])), [A, B].into_iter());
        assert_eq!(watching.all(), Watched::These(HashSet::from([1, 2, 3])));
        watching.lose();
        let all = watching.take(1, |_| true);
        assert!(all.iter().all(|(_, notice)| matches!(notice, Notice::Changed { lost: true, .. })));
        assert_eq!(all.len(), 2);
        watching.set(B, Watched::Everything, [A, B].into_iter());
        assert_eq!(watching.all(), Watched::Everything);
    }

    #[test]
    fn only_who_watches_it_hears_of_it() {
        let mut watching = watched_by_a();
        watching.set(B, Watched::These(HashSet::from([5])), [A, B].into_iter());
        let content = touched(5, "f", Touch::Content);
        assert_eq!(watching.concerned(A, &content), [B]);
        assert_eq!(watching.concerned(B, &content), [A]);
        assert_eq!(watching.concerned(A, &made("x")), []);
        assert!(is_waited_for(&made("x")) && !is_waited_for(&content));
    }

    #[test]
    fn many_writes_are_one_and_a_busy_file_is_told_all_the_same() {
        let mut watching = watched_by_a();
        let content = touched(5, "f", Touch::Content);
        let closed = touched(5, "f", Touch::Closed);
        for _ in 0..100 {
            watching.add(A, &content, (None, None), |_| true);
        }
        watching.add(A, &closed, (None, None), |_| true);
        watching.add(A, &content, (None, None), |_| true);
        assert_eq!(told(&mut watching, 0, &[]), [content.clone(), closed, content.clone()]);
        // The last recall is never confirmed, since there is always a new one.
        let mut heard = 0;
        for number in 1..100 {
            let confirmed = |it: u64| it < number;
            watching.add(A, &content, (Some(number), None), confirmed);
            heard += watching.take(number * GATHER, confirmed).len();
            assert!(watching.lines[&A].waiting.len() <= 2);
        }
        assert!(heard > 90, "{heard}");
    }

    #[test]
    fn closing_names_what_was_opened_also_after_a_move() {
        let mut watching = watched_by_a();
        let place_of = |watching: &mut Watching| {
            let mut change = Change::Touched { inode: inode(5), place: None, how: Touch::Closed };
            assert!(watching.learn(&mut change));
            let Change::Touched { place, .. } = change else { panic!("another change") };
            place
        };
        assert_eq!(place_of(&mut watching), None);
        assert!(!watching.learn(&mut touched(5, "f", Touch::Opened)), "nobody wants to hear this");
        assert_eq!(place_of(&mut watching), Some(named("f")));
        assert!(watching.learn(&mut Change::Moved {
            from: named("f"),
            to: named("g"),
            directory: false,
            inode: Some(inode(5)),
            other: None,
            exchanged: false,
        }));
        assert_eq!(place_of(&mut watching), Some(named("g")));
        watching.forget(inode(5));
        assert_eq!(place_of(&mut watching), None);
    }

    #[test]
    fn too_many_are_dropped_and_that_is_told() {
        let mut watching = watched_by_a();
        for number in 0..=MAX_CHANGES as u64 {
            let numbers = (Some(1), (number == 5).then_some(number));
            watching.add(A, &made(&number.to_string()), numbers, |_| false);
        }
        let last = made(&MAX_CHANGES.to_string());
        let all = watching.take(0, |_| false);
        // Who made a dropped one waits no longer either.
        let notice = Notice::Changed { number: 1, changes: vec![], lost: true, confirm: vec![5] };
        assert_eq!(all, [(A, notice)]);
        assert_eq!(told(&mut watching, GATHER, &[1]), [last]);
        for number in 0..=MAX_TOLD {
            watching.add(A, &made(&number.to_string()), (None, None), |_| false);
        }
        assert_eq!(told(&mut watching, 2 * GATHER, &[]).len(), MAX_TOLD);
        assert_eq!(told(&mut watching, 3 * GATHER, &[]).len(), 1);
        assert_eq!(watching.set(A, Watched::Nothing, [A, B].into_iter()), [B]);
        assert!(!watching.any());
    }
}
