//! The home's queues of changes, and the rule for when a change is safe. A pure core.
//!
//! A change is safe once every backup that the cluster might count as in sync has applied it. A backup therefore
//! delays writers from before its admission is proposed until its eviction is committed.

use dvs_store::replicas::Position;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Writers wait while a backup is this many bytes behind.
pub(crate) const MAX_LAG: usize = 32 << 20;

/// The state of one backup. The numbers are the tickets whose acknowledgement ends the phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It is being compared and updated, and no writer waits for it.
    Resyncing(u64),
    /// New writers wait for it, but it may lack earlier changes.
    Joining(u64),
    InSync,
}

/// What to do with a new connection to a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attach {
    Resume,
    Resync,
    /// A resynchronisation would damage a copy that can still be promoted.
    AwaitEviction,
}

#[derive(Debug)]
pub(crate) struct Entry<T> {
    pub(crate) ticket: u64,
    /// The position after this entry.
    pub(crate) position: Position,
    pub(crate) bytes: usize,
    pub(crate) item: T,
}

#[derive(Debug)]
pub(crate) struct Backup<T> {
    pub(crate) phase: Phase,
    /// What it has not acknowledged.
    pub(crate) entries: VecDeque<Entry<T>>,
    pub(crate) bytes: usize,
    position: Position,
}

impl<T> Backup<T> {
    fn new(phase: Phase, position: Position) -> Self {
        Backup { phase, entries: VecDeque::new(), bytes: 0, position }
    }

    fn has_applied(&self, ticket: u64) -> bool {
        self.entries.front().is_none_or(|entry| entry.ticket > ticket)
    }
}

/// The queues of one epoch.
#[derive(Debug)]
pub(crate) struct Queues<T> {
    epoch: u64,
    head: Position,
    ticket: u64,
    backups: BTreeMap<u16, Backup<T>>,
    /// The last committed list of backups, and all that were proposed since.
    counted: BTreeSet<u16>,
    serial: u64,
    proposed: Option<BTreeSet<u16>>,
    /// A sync is acknowledged only while the cluster counts so many backups.
    pub(crate) min_backups: usize,
}

impl<T: Clone> Queues<T> {
    /// `base` is the position of the home's copy, and `in_sync` the backups that the cluster counts.
    pub(crate) fn new(epoch: u64, base: Option<Position>, in_sync: BTreeSet<u16>) -> Self {
        let head = base.unwrap_or(Position { epoch, sequence: 0 });
        let backups =
            in_sync.iter().map(|node| (*node, Backup::new(Phase::InSync, head))).collect();
        Queues {
            epoch,
            head,
            ticket: 0,
            backups,
            counted: in_sync,
            serial: 0,
            proposed: None,
            min_backups: 0,
        }
    }

    pub(crate) fn head(&self) -> Position {
        self.head
    }

    pub(crate) fn ticket(&self) -> u64 {
        self.ticket
    }

    pub(crate) fn backups(&self) -> &BTreeMap<u16, Backup<T>> {
        &self.backups
    }

    /// The position after the next change for all backups.
    pub(crate) fn next_head(&self) -> Position {
        Position { epoch: self.epoch, sequence: self.ticket + 1 }
    }

    /// Queues a change of the home's copy for all backups, or something for `only` one.
    pub(crate) fn push(&mut self, only: Option<u16>, item: &T, bytes: usize) {
        self.ticket += 1;
        if only.is_none() {
            self.head = Position { epoch: self.epoch, sequence: self.ticket };
        }
        for (_, backup) in
            self.backups.iter_mut().filter(|(node, _)| only.is_none_or(|it| it == **node))
        {
            backup.entries.push_back(Entry {
                ticket: self.ticket,
                position: self.head,
                bytes,
                item: item.clone(),
            });
            backup.bytes += bytes;
        }
    }

    /// Continues a backup's queue from the position that it reports. If that is not possible, detaches it.
    pub(crate) fn resume(&mut self, node: u16, reported: Option<Position>) -> bool {
        let applied =
            self.backups.get(&node).filter(|it| it.phase == Phase::InSync).and_then(|backup| {
                let mut known = [(backup.position, 0)]
                    .into_iter()
                    .chain(backup.entries.iter().map(|it| (it.position, it.ticket)));
                known.find(|(position, _)| Some(*position) == reported)
            });
        match applied {
            Some((_, ticket)) => self.acknowledge(node, ticket),
            None => self.detach(node),
        }
        applied.is_some()
    }

    /// Starts a new queue for a detached backup.
    pub(crate) fn attach(&mut self, node: u16, reported: Option<Position>) -> Attach {
        let (phase, next) = match reported {
            Some(position) if position == self.head => (Phase::InSync, Attach::Resume),
            _ if self.counted.contains(&node) => return Attach::AwaitEviction,
            _ => (Phase::Resyncing(u64::MAX), Attach::Resync),
        };
        self.backups.insert(node, Backup::new(phase, self.head));
        next
    }

    /// Gives a backup up. Writers wait until its eviction is committed.
    pub(crate) fn detach(&mut self, node: u16) {
        self.backups.remove(&node);
    }

    /// The home's copy has changed in a way that no entry describes.
    pub(crate) fn diverge(&mut self) {
        self.backups.clear();
        self.ticket += 1;
        self.head = Position { epoch: self.epoch, sequence: self.ticket };
    }

    /// Queues the last entry of a resynchronisation, which makes the whole copy durable.
    pub(crate) fn finish_resync(&mut self, node: u16, item: &T) {
        self.push(Some(node), item, 0);
        self.backups.entry(node).and_modify(|backup| backup.phase = Phase::Resyncing(self.ticket));
    }

    /// A backup has applied everything up to a ticket.
    pub(crate) fn acknowledge(&mut self, node: u16, ticket: u64) {
        let Some(backup) = self.backups.get_mut(&node) else { return };
        while let Some(entry) = backup.entries.pop_front_if(|entry| entry.ticket <= ticket) {
            (backup.bytes, backup.position) = (backup.bytes - entry.bytes, entry.position);
        }
        if matches!(backup.phase, Phase::Resyncing(last) if last <= ticket) {
            backup.phase = Phase::Joining(self.ticket);
        }
        if matches!(backup.phase, Phase::Joining(last) if backup.has_applied(last)) {
            backup.phase = Phase::InSync;
        }
    }

    /// Whether everything up to a ticket survives the promotion of any backup.
    pub(crate) fn is_safe(&self, ticket: u64) -> bool {
        self.counted.iter().all(|node| self.backups.contains_key(node))
            && self
                .backups
                .values()
                .all(|it| matches!(it.phase, Phase::Resyncing(_)) || it.has_applied(ticket))
    }

    /// Whether a sync with this ticket may be acknowledged.
    pub(crate) fn is_acknowledged(&self, ticket: u64) -> bool {
        let has_enough = self.proposed.is_none() && self.counted.len() >= self.min_backups;
        self.is_safe(ticket) && (self.min_backups == 0 || has_enough)
    }

    pub(crate) fn is_congested(&self) -> bool {
        self.backups.values().any(|backup| backup.bytes >= MAX_LAG)
    }

    pub(crate) fn in_sync(&self) -> BTreeSet<u16> {
        self.backups
            .iter()
            .filter(|(_, it)| it.phase == Phase::InSync)
            .map(|(node, _)| *node)
            .collect()
    }

    /// Whether the cluster is known to count exactly the backups that are in sync.
    pub(crate) fn is_settled(&self) -> bool {
        self.proposed.is_none() && self.counted == self.in_sync()
    }

    /// The list of backups to commit, with its serial number, unless the cluster has it.
    pub(crate) fn propose(&mut self) -> Option<(u64, BTreeSet<u16>)> {
        let wanted = (!self.is_settled()).then(|| self.in_sync())?;
        self.serial += 1;
        self.counted.extend(&wanted);
        self.proposed = Some(wanted.clone());
        Some((self.serial, wanted))
    }

    /// The proposal with this serial number is committed, so no earlier one can be any more.
    pub(crate) fn committed(&mut self, serial: u64) {
        if let Some(backups) = self.proposed.take_if(|_| serial == self.serial) {
            self.counted = backups;
        }
    }
}
