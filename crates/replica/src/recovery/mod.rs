//! Makes the copies in sync equal before a new epoch's first change. All of them stay in sync meanwhile.

pub(crate) mod copies;
pub(crate) mod election;
mod patch;
mod repair;

use crate::backup::Receiver;
use crate::change::{Change, encode};
use crate::connection::Connection;
use crate::session::link::Link;
use crate::tracker::{Proof, Tracker};
use copies::{Copies, TIMEOUT};
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::replication::{Catalog, Choice, Placement, ReplicationRequest, Safeguards, Update};
use dvs_store::replicas::{LocalCopy, Position, Trust};
use election::Candidate;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// How long a home waits for a backup whose host has a lease. A rebooted home needs the comparison more.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const REBOOTED_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A backup is left out after so many. One that has lost a race for the home drops its connection once.
const MAX_FAILURES: u32 = 2;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Recovery<'a> {
    pub(crate) daemon: &'a Path,
    pub(crate) connection: &'a mut Connection,
    pub(crate) safeguards: &'a Safeguards,
    /// The backups that have failed in earlier attempts, and how often.
    pub(crate) failed: &'a mut BTreeMap<u16, u32>,
}

impl Recovery<'_> {
    /// One attempt, in an epoch that has just been claimed. `None` asks for another attempt in the next epoch.
    pub(crate) fn attempt(
        &mut self,
        copy: &mut LocalCopy,
        placement: &Placement,
    ) -> io::Result<Option<Tracker>> {
        let mut own = Receiver::open(copy)?;
        let checkpoints = encode(&own.tracker.as_ref().map(Tracker::runs).unwrap_or_default());
        let mut proofs = vec![own.prove(&checkpoints)?];
        let has_rebooted = proofs[0].trust == Trust::Rebooted;
        let timeout = if has_rebooted { REBOOTED_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        let (mut absent, mut backups) = (&placement.in_sync - &[placement.home].into(), Vec::new());
        for (node, answer) in
            self.connect(placement, &checkpoints, timeout).map_err(io::Error::other)?
        {
            // The cluster's log has gone back, and epochs must not repeat.
            let Some((socket, proof)) = answer else { return Ok(None) };
            absent.remove(&node);
            // The session votes the others out.
            if proof.is_complete && proof.stamp.synced >= self.safeguards.generation {
                socket
                    .set_read_timeout(Some(TIMEOUT))
                    .and_then(|()| socket.set_write_timeout(Some(TIMEOUT)))?;
                backups.push((node, socket));
                proofs.push(proof);
            }
        }
        if proofs.iter().any(|it| it.stamp.synced.epoch >= placement.epoch) {
            return Ok(None);
        }
        // A disk that was restored from a recent snapshot looks like one that has only lost power.
        if has_rebooted && proofs.len() == 1 && !absent.is_empty() {
            let catalog: Catalog =
                self.connection.ask(ReplicationRequest::Catalog).map_err(io::Error::other)?;
            return Err(io::Error::other(catalog.unconfirmed(placement)));
        }
        let mut connection = Connection::new(self.daemon.into());
        let is_live = &mut |node| {
            connection
                .ask(ReplicationRequest::Catalog)
                .is_ok_and(|it: Catalog| it.live.contains(&node))
        };
        let mut copies = Copies { own: &mut own, backups, is_live };
        let is_equal =
            proofs.iter().all(|it| it.position.is_some() && it.position == proofs[0].position);
        let record_choice = |winner: &Proof| {
            let absent = if winner.trust == Trust::Rebooted {
                absent
            } else {
                &absent & &self.safeguards.absent.keys().copied().collect()
            };
            if absent.is_empty() && self.safeguards.absent.is_empty() {
                return Ok(());
            }
            let choice = Choice { generation: winner.stamp.synced, was_compared: proofs.len() > 1 };
            let update = Update::SetAbsent(placement.epoch, absent, choice);
            let recorded =
                self.connection.ask::<Placement>(ReplicationRequest::Update(placement.id, update));
            recorded.map(drop).map_err(io::Error::other)
        };
        let equalised = if is_equal {
            Ok(())
        } else {
            equalise(&mut copies, &proofs, placement.epoch, record_choice)
        };
        match equalised {
            Ok(()) => {
                // A backup that does not answer has nothing left to do.
                copies.backups.iter().for_each(|(_, socket)| {
                    drop(dvs_api::coordination::write_frame(socket, 0, &[]));
                });
                Ok(own.tracker)
            }
            Err((0, error)) => Err(error),
            Err((index, error)) => {
                let node = copies.backups[index - 1].0;
                log::warn!("the copy of {placement} on node {node}: {}", reason(&error));
                *self.failed.entry(node).or_default() += 1;
                Ok(None)
            }
        }
    }

    /// Connects to the backups in sync. `None` stands for one that knows a newer epoch.
    fn connect(
        &mut self,
        placement: &Placement,
        checkpoints: &[u8],
        timeout: Duration,
    ) -> Result<BTreeMap<u16, Option<(UnixStream, Proof)>>, Failure> {
        let (deadline, mut connected) = (Instant::now() + timeout, BTreeMap::new());
        let (mut waiting, mut connecting) = (placement.in_sync.clone(), BTreeSet::new());
        waiting
            .retain(|node| *node != placement.home && self.failed.get(node) < Some(&MAX_FAILURES));
        let (sender, results) = channel();
        while !waiting.is_empty() && Instant::now() < deadline {
            let catalog: Catalog = self.connection.ask(ReplicationRequest::Catalog)?;
            waiting.retain(|node| catalog.live.contains(node));
            for node in waiting.iter().copied().filter(|node| connecting.insert(*node)) {
                let (daemon, name, sender) =
                    (self.daemon.to_owned(), catalog.name_of(node), sender.clone());
                let (stream, checkpoints) = ((placement.id, placement.epoch), checkpoints.to_vec());
                let connect = move || {
                    let result = Link::default().connect(&daemon, &name, stream, Some(checkpoints));
                    if result.is_err() {
                        std::thread::sleep(RETRY_INTERVAL);
                    }
                    // The deadline may have passed.
                    let _ = sender.send((node, result));
                };
                let spawned = std::thread::Builder::new().name("recovery".into()).spawn(connect);
                spawned.map_err(|error| Failure::new(format!("no thread: {error}")))?;
            }
            if let Some((node, result)) =
                waiting.first().and_then(|_| results.recv_timeout(RETRY_INTERVAL).ok())
            {
                connecting.remove(&node);
                if let Ok(answer) = result {
                    waiting.remove(&node);
                    connected.insert(node, answer);
                }
            }
        }
        Ok(connected)
    }
}

/// Chooses a copy, calls `chosen` with its proof, and gives all copies its content and the epoch's first position.
pub(crate) fn equalise(
    copies: &mut Copies<'_, '_>,
    proofs: &[Proof],
    epoch: u64,
    chosen: impl FnOnce(&Proof) -> io::Result<()>,
) -> copies::Result<()> {
    let mut candidates = Vec::from_iter(proofs.iter().map(|it| Candidate::new(it.trust, it.stamp)));
    let tracker = copies.own.tracker.as_ref().filter(|_| proofs.len() > 1);
    let dirty = tracker.map(|it| it.differences(&proofs[1..])).unwrap_or_default();
    let differences = copies.survey(&dirty, &mut candidates)?;
    let winner = election::elect(&candidates);
    if !differences.is_empty() {
        let name = |index: usize| match index.checked_sub(1) {
            Some(backup) => format!("node {}", copies.backups[backup].0),
            None => "the home".into(),
        };
        let all = candidates.iter().enumerate().map(|(index, it)| format!("{}: {it}", name(index)));
        let all = Vec::from_iter(all).join("; ");
        log::info!("copies differ in epoch {epoch}, and {} wins ({all})", name(winner));
    }
    chosen(&proofs[winner]).map_err(|error| (0, error))?;
    // Even a majority can be wrong then: disks that were restored from very recent snapshots have current generations.
    let is_doubtful = election::certain(&candidates).is_none();
    if is_doubtful && proofs.len() > 2 && !dirty.is_everything() {
        copies.repair((&dirty, &differences), winner, &candidates)?;
    }
    copies.patch(&differences, winner, is_doubtful)?;
    let end = [
        Change::Synced(proofs.iter().map(|it| it.stamp.synced).max().unwrap_or_default()),
        Change::Trust(if dirty.is_everything() { Trust::Verified } else { Trust::CaughtUp }),
        Change::Reached(Position { epoch, sequence: 0 }),
    ];
    let end = Vec::from_iter(end.iter().flat_map(encode));
    copies.exchange(|_| &end, TIMEOUT).map(drop)
}
