//! Backups, and the start of a new log from a backup or from a surviving copy.
//!
//! The new log has a higher generation. Every host that hears of it discards its old copy.

use super::forward::TIMEOUT;
use super::messages::{Call, Probed};
use super::supervisor::{Order, Seed};
use super::{Coordinator, SharedState};
use crate::membership::now;
use crate::state::State;
use dvs_api::coordination::MAX_BODY;
use dvs_api::error::reason;
use dvs_api::level::Level;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_dvk::tls::fingerprint;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::Arc;

/// A backup is this line, a version byte, the SHA-256 of the rest, and the encoded [`State`].
const MAGIC: &[u8] = b"DVS cluster backup\n";

/// The version of a backup of a cluster at this level. Version 1 has no placements, and version 2 no services.
fn version(level: Level) -> u8 {
    level.0.saturating_add(2)
}

/// The hosts that answer, and the current state if one of them leads.
type Survey = (BTreeMap<u16, Probed>, Option<State>);

impl Coordinator {
    /// Writes the members, the certificate authority and all keys, as of one instant.
    pub fn backup(self: &Arc<Self>, mut file: impl Write) -> Result<(), Failure> {
        let state = self.block_on(|this| async move { this.forward(Call::Export).await })?;
        let level = leaders_state(&state)?.level;
        let written = [MAGIC, &[version(level)], &fingerprint(&state), &state]
            .iter()
            .try_for_each(|part| file.write_all(part));
        written
            .map_err(|error| Failure::new(format!("cannot write the backup: {}", reason(&error))))
    }

    /// Replaces the keys and settings with those of a backup. The members stay as this host knows them.
    pub fn restore(self: &Arc<Self>, file: impl Read, force: bool) -> Result<(), Failure> {
        let mut state = read_backup(file)?;
        state.placements.distrust(counter_floor());
        let (hosts, current) = self.inspect_cluster()?;
        let has_copy = hosts.values().any(|probed| probed.position.is_some());
        match (current, &self.membership, &mut state.office) {
            (Some(current), ..) if current.keys.bytes() > 0 && !force => {
                return Err(Failure::new(
                    "the backup would replace all of the cluster's keys; add --force to do so",
                ));
            }
            (Some(current), ..) => {
                self.require_level(state.level, "the backup")?;
                state.level = state.level.max(current.level);
                (state.office, state.hosts, state.placements) =
                    (current.office, current.hosts, current.placements);
            }
            (None, ..) if has_copy && !force => {
                return Err(Failure::new(
                    "a copy of the log survives and may be newer than the backup; use it (dvs cluster recover), or add --force to discard it",
                ));
            }
            (None, None, office) => *office = None,
            (None, Some(membership), Some(office))
                if membership.has_authority(&office.certificate) => {}
            (None, ..) => {
                return Err(Failure::new(
                    "the backup is from another cluster, and this one has no majority; restore it into a new cluster: dvs node start --listen IP",
                ));
            }
        }
        self.reseed(state, &hosts, force)
    }

    /// Renews expired certificates, or continues from this host's copy of the log after a majority of the voters is lost
    /// for good.
    pub fn recover(self: &Arc<Self>, force: bool) -> Result<(), Failure> {
        let (mut hosts, mut current) = self.inspect_cluster()?;
        let office = match &current {
            Some(state) => state.office.clone(),
            None => self.replay()?.and_then(|it| it.office),
        };
        if office.map_or(Ok(false), |it| self.offer_certificates(it))? {
            (hosts, current) = self.inspect_cluster()?;
            if current.is_some() {
                return Ok(());
            }
        }
        if current.is_some() {
            return Err(Failure::new(
                "the cluster has a majority and needs no recovery; remove a lost host with: dvs node rm NODE",
            ));
        }
        let newest = hosts
            .iter()
            .filter_map(|(node, probed)| Some((probed.position?, *node == self.node, *node)))
            .max();
        match (newest, self.replay()?) {
            (Some((_, true, _)), Some(mut state)) => {
                state.placements.distrust(counter_floor());
                self.reseed(state, &hosts, force)
            }
            (Some((_, false, node)), _) => Err(Failure::new(format!(
                "node {} has the newest copy of the log; run this command there",
                self.names([node])
            ))),
            _ => Err(Failure::new(
                "no reachable host has a copy of the log; use a backup: dvs cluster restore FILE",
            )),
        }
    }

    /// The state in this host's copy of the log.
    fn replay(&self) -> Result<Option<State>, Failure> {
        let (Some(local), replayed) = (self.local(), SharedState::default()) else {
            return Ok(None);
        };
        let read = local.replica.store().replay(&replayed);
        read.map_err(|error| Failure::new(format!("cannot read the consensus log: {error}")))?;
        Ok(Some(std::mem::take(&mut *lock(&replayed.current))))
    }

    fn inspect_cluster(self: &Arc<Self>) -> Result<Survey, Failure> {
        self.block_on(|this| async move {
            let current = this
                .forward(Call::Export)
                .await
                .ok()
                .map(|state| leaders_state(&state))
                .transpose()?;
            Ok((this.survey(TIMEOUT).await, current))
        })
    }

    fn reseed(
        self: &Arc<Self>,
        mut state: State,
        hosts: &BTreeMap<u16, Probed>,
        force: bool,
    ) -> Result<(), Failure> {
        if let Some((office, membership)) = state.office.as_mut().zip(self.membership.as_ref()) {
            office.registrar.catch_up(membership.roster().roster);
            for node in self.lost_majority(hosts, force)? {
                let Some(name) =
                    office.registrar.roster.member(node).map(|member| member.name.clone())
                else {
                    continue;
                };
                office
                    .registrar
                    .remove(&name, now())
                    .map_err(|refusal| Failure::new(refusal.to_string()))?;
            }
        }
        let generation = counter_floor().max(self.generation() + 1);
        state.restart_at(generation);
        let (stored, outcome) = tokio::sync::oneshot::channel();
        self.orders
            .send(Order::Reseed(Seed { generation, state: state.encode(), stored }))
            .map_err(|_| super::stopping())?;
        let outcome = outcome
            .blocking_recv()
            .unwrap_or_else(|_| Err(std::io::Error::other("see: dvs cluster status")));
        outcome
            .map_err(|error| Failure::new(format!("cannot write the consensus log: {error}")))?;
        log::warn!("the consensus log starts again, as generation {generation}");
        self.sign(&state).into_iter().for_each(|roster| self.adopt(roster));
        self.block_on(|this| async move {
            // Announces the new generation.
            this.survey(TIMEOUT).await;
            this.forward(Call::Status).await.map(drop)
        })
    }

    /// The silent voters, if they could return and elect a leader of the old log among themselves.
    fn lost_majority(
        &self,
        hosts: &BTreeMap<u16, Probed>,
        force: bool,
    ) -> Result<Vec<u16>, Failure> {
        let voters = lock(&self.voters).clone();
        let suspects = if voters.is_empty() { self.members() } else { voters.clone() };
        let silent: Vec<u16> =
            suspects.into_iter().filter(|node| !hosts.contains_key(node)).collect();
        if silent.len() * 2 < voters.len() {
            return Ok(Vec::new());
        }
        if force || silent.is_empty() {
            return Ok(silent);
        }
        Err(Failure::new(format!(
            "this removes the unreachable hosts {} from the cluster, with any changes that only they hold; if they are lost for good, add --force",
            self.names(silent)
        )))
    }
}

/// No counter grows by one in each microsecond, so the time exceeds whatever a lost log has issued.
fn counter_floor() -> u64 {
    dvs_sys::clock::real().unsigned_abs() / 1000
}

fn leaders_state(exported: &[u8]) -> Result<State, Failure> {
    State::decode(exported).map_err(|error| Failure::new(format!("the leader's state: {error}")))
}

fn read_backup(file: impl Read) -> Result<State, Failure> {
    let mut bytes = Vec::new();
    let read = file.take(MAX_BODY as u64).read_to_end(&mut bytes);
    read.map_err(|error| Failure::new(format!("cannot read the backup: {}", reason(&error))))?;
    let content = match bytes.strip_prefix(MAGIC) {
        Some([found, content @ ..]) if (1..=version(Level::supported())).contains(found) => content,
        Some([_, ..]) => {
            return Err(Failure::new("the backup is from a newer dvs; upgrade this host"));
        }
        _ => {
            return Err(Failure::new(
                "the file is not a cluster backup; make one with: dvs cluster backup FILE",
            ));
        }
    };
    let intact =
        content.split_first_chunk().filter(|(digest, state)| **digest == fingerprint(state));
    let state = intact.and_then(|(_, state)| State::decode(state).ok());
    state.ok_or_else(|| Failure::new("the backup is damaged or incomplete; use another copy"))
}
