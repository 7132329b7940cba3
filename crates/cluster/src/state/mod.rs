//! The cluster's replicated state: members, host leases, keys, placements and services. A pure core.
//!
//! [`State`] and [`Command`] are stored in logs and backups. Only append variants, under a new [`Level`]. A new field
//! of the state is stored only from its level on.

mod keys;
#[cfg(test)]
mod tests;
pub(crate) mod timers;

use crate::membership::core::Registrar;
use crate::membership::store::Office;
use dvs_api::coordination::HostLease;
use dvs_api::level::Level;
use dvs_api::replication::{Catalog, Update};
use dvs_consensus::{decode, encode};
use dvs_dvk::coordination::protocol::Request;
use dvs_replica::placement::Placements;
use dvs_service::registry::{Plan, Registry};
use keys::Keys;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a host may be silent, unless the operator sets another time.
pub(crate) const DEFAULT_LOST_AFTER: Duration = Duration::from_secs(4);

/// Stands for the home in the key space of a replicated container. No node has this number.
pub(crate) const ANY_HOME: u16 = 0;

/// The owner of a key space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Space {
    /// The keys of `dvs kv` and `dvs lock`.
    Operator,
    /// The keys of one container.
    Container {
        /// Its home node.
        home: u16,
        /// The number of its record if it is detached, and otherwise that of its run.
        id: u64,
    },
}

/// Who holds a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Holder {
    Host { node: u16, epoch: u64 },
    Client { space: Space, lease: u64 },
}

/// A change of the [`State`].
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Keys(Space, Request),
    /// Replaces the members. The leader computes this, because issuing a certificate is not deterministic.
    Members {
        registrar: Registrar,
        result: Vec<u8>,
    },
    /// Gives a host a lease with this time to live, under a new epoch if it was lost.
    LeaseHost(u16, Duration),
    Expire(Vec<Holder>),
    DropSpace(Space),
    SetLostAfter(Duration),
    /// Changes the placement with this id, in the name of this node.
    Place(u64, u16, Update),
    /// Gives the keys of the first space to the second.
    MoveSpace(Space, Space),
    EditService(String, dvs_api::service::Edit),
    Reconcile(Plan),
    /// All members support this level.
    RaiseLevel(Level),
}

/// Everything that the log replicates.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct State {
    /// The members and the certificate authority; `None` on a node outside a cluster.
    pub(crate) office: Option<Office>,
    pub(crate) hosts: BTreeMap<u16, HostLease>,
    pub(crate) keys: Keys,
    last_epoch: u64,
    lost_after: Option<Duration>,
    pub(crate) placements: Placements,
    pub(crate) services: Registry,
    /// Stored by [`State::encode`].
    #[serde(skip)]
    pub(crate) level: Level,
}

impl State {
    pub(crate) fn new(office: Option<Office>) -> State {
        State { office, ..State::default() }
    }

    /// Encodes the state. Above the base level, the level comes first. Older releases expect the tag of an `Option`
    /// there, so they refuse the state instead of dropping the parts that they do not know.
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self.level {
            Level::BASE => encode(self),
            Level::NEGOTIATED => encode(&(self.level, self)),
            _ => encode(&(self.level, self, &self.placements.safeguards)),
        }
    }

    /// Decodes a state, which in format 1 ends before the placements, and in format 2 before the services.
    pub(crate) fn decode(bytes: &[u8]) -> std::io::Result<State> {
        if let [level @ 2..=u8::MAX, rest @ ..] = bytes {
            let level = check_supported(Level(*level))?;
            if level == Level::NEGOTIATED {
                return Ok(State { level, ..decode(rest)? });
            }
            let (mut state, safeguards): (State, _) = decode(rest)?;
            (state.level, state.placements.safeguards) = (level, safeguards);
            return Ok(state);
        }
        let (placements, services) = (encode(&Placements::default()), encode(&Registry::default()));
        decode(&[bytes, &services].concat())
            .or_else(|_| decode(&[bytes, &placements, &services].concat()))
    }

    pub(crate) fn live_hosts(&self) -> std::collections::BTreeSet<u16> {
        self.hosts
            .iter()
            .filter(|(node, lease)| !lease.lost && self.is_member(**node))
            .map(|(node, _)| *node)
            .collect()
    }

    pub(crate) fn catalog(&self) -> Catalog {
        let members = self.office.iter().flat_map(|office| &office.registrar.roster.members);
        Catalog {
            revision: self.placements.revision,
            placements: self.placements.all().clone(),
            live: self.live_hosts(),
            hosts: members
                .filter(|it| self.hosts.contains_key(&it.node))
                .map(|it| (it.node, it.name.clone()))
                .collect(),
        }
    }

    pub(crate) fn lost_after(&self) -> Duration {
        self.lost_after.unwrap_or(DEFAULT_LOST_AFTER)
    }

    pub(crate) fn is_member(&self, node: u16) -> bool {
        is_member(self.office.as_ref(), node)
    }

    /// All unexpired leases, with their times to live.
    pub(crate) fn leases(&self) -> impl Iterator<Item = (Holder, Duration)> {
        let live = self.hosts.iter().filter(|(_, lease)| !lease.lost);
        let hosts =
            live.map(|(&node, lease)| (Holder::Host { node, epoch: lease.epoch }, lease.ttl));
        hosts.chain(
            self.keys.leases().map(|(space, lease, ttl)| (Holder::Client { space, lease }, ttl)),
        )
    }

    /// Applies a command and returns its encoded result.
    pub(crate) fn apply(&mut self, command: Command) -> Vec<u8> {
        match command {
            Command::Keys(space, request) => return encode(&self.keys.execute(space, request)),
            Command::Members { registrar, result } => {
                if let Some(office) = &mut self.office {
                    office.registrar = registrar;
                }
                self.forget_former_members();
                return result;
            }
            Command::LeaseHost(node, _) if !self.is_member(node) => {}
            Command::LeaseHost(node, ttl) => match self.hosts.get_mut(&node) {
                Some(lease) if !lease.lost => lease.ttl = ttl,
                _ => {
                    self.last_epoch += 1;
                    self.placements.revision += 1;
                    self.hosts.insert(node, HostLease { epoch: self.last_epoch, ttl, lost: false });
                }
            },
            Command::Expire(holders) => holders.into_iter().for_each(|holder| self.expire(holder)),
            Command::DropSpace(dropped) => self.keys.retain_spaces(|space| space != dropped),
            Command::SetLostAfter(time) => self.lost_after = Some(time),
            Command::Place(id, node, update) => {
                let live = self.live_hosts();
                let result = self.placements.update(id, node, update, |node| live.contains(&node));
                if result.as_ref().is_ok_and(|it| it.is_removed) {
                    self.keys
                        .retain_spaces(|space| space != Space::Container { home: ANY_HOME, id });
                }
                return encode(&result);
            }
            Command::MoveSpace(from, to) => self.keys.move_space(from, to),
            Command::EditService(name, edit) => return encode(&self.services.edit(&name, edit)),
            Command::Reconcile(plan) => self.services.apply(plan),
            Command::RaiseLevel(level) => self.level = self.level.max(level),
        }
        Vec::new()
    }

    /// Raises every counter above `floor`, so that a recovered cluster repeats no fencing token.
    pub(crate) fn restart_at(&mut self, floor: u64) {
        self.forget_former_members();
        self.keys.restart_at(floor);
        self.placements.revision = floor.max(self.placements.revision);
        self.services.revision = floor.max(self.services.revision);
        self.last_epoch = floor.max(self.last_epoch + 1);
        self.hosts.values_mut().for_each(|lease| lease.epoch = self.last_epoch);
        if let Some(Office { registrar, .. }) = &mut self.office {
            registrar.roster.version = floor.max(registrar.roster.version + 1);
        }
    }

    fn expire(&mut self, holder: Holder) {
        match holder {
            Holder::Host { node, epoch } => {
                if let Some(lease) = self.hosts.get_mut(&node).filter(|lease| lease.epoch == epoch)
                {
                    lease.lost = true;
                    self.placements.host_lost(node);
                }
            }
            // Its holder may have revoked it meanwhile.
            Holder::Client { space, lease } => {
                drop(self.keys.execute(space, Request::Revoke(lease)));
            }
        }
    }

    fn forget_former_members(&mut self) {
        let office = self.office.as_ref();
        // A removed home may act until its lease expires.
        self.hosts.retain(|node, _| is_member(office, *node) || self.placements.is_home(*node));
        self.placements.retain_hosts(|node| is_member(office, node));
        self.keys.retain_spaces(
            |space| !matches!(space, Space::Container { home, .. } if home != ANY_HOME && !is_member(office, home)),
        );
    }
}

/// Fails for a level whose commands and state this binary cannot interpret.
pub(crate) fn check_supported(level: Level) -> std::io::Result<Level> {
    let supported = Level::supported();
    if level > supported {
        return Err(std::io::Error::other(format!(
            "the cluster is at level {level}, and this dvs supports only level {supported}; upgrade this host"
        )));
    }
    Ok(level)
}

fn is_member(office: Option<&Office>, node: u16) -> bool {
    office.is_none_or(|office| office.registrar.roster.member(node).is_some())
}
