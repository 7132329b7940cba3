//! A host's identity and its copy of the roster. The [`crate::coordinator`] decides changes of the members.
//!
//! A host has at most one place in a cluster and one daemon for it. What it is, and whom it knows, is
//! kept in its state folder (see [`store`]), so that it finds the others again after a restart.

pub mod core;
mod join;
mod signed;
#[cfg(test)]
mod simulation;
pub mod store;
pub mod token;

pub(crate) use join::{Admission, Question, encode as encode_answer};
pub use join::{create, join, resolve};
pub use signed::SignedRoster;

use core::{Refusal, Roster};
use dvs_api::protocol::Failure;
use dvs_dvk::tls::{CERTIFICATE_LIFE, Fingerprint, Visitor, fingerprint, secret};
use dvs_dvk::{Node, NodeId};
use dvs_sys::clock;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use store::{Identity, Office, Store};
use token::Token;

/// The port of links where none is given.
pub const DEFAULT_PORT: u16 = 7117;
/// How long a token is valid unless something else is asked for, seconds.
pub const TOKEN_LIFE: u64 = 900;
/// A certificate is replaced when less than this is left of it.
const RENEW_BEFORE: Duration = Duration::from_secs(CERTIFICATE_LIFE.as_secs() / 3);
/// When nothing happens, certificates are looked at this often.
const IDLE: Duration = Duration::from_secs(3600);
/// Members that cannot be reached are tried again after this time, and more each time,
const AGAIN: Duration = Duration::from_millis(500);
/// at most this.
const AGAIN_AT_MOST: Duration = Duration::from_secs(10);
/// So many members are asked for the roster each time that the leader is not reached.
const ASKED_AT_ONCE: usize = 3;

/// See the module.
pub struct Membership {
    store: Store,
    state: Mutex<State>,
    woken: Condvar,
    /// Answers hosts that want to join.
    visitor: OnceLock<Visitor>,
    /// Serialises writes of the roster, which happen outside `state` so that a slow disk does not delay heartbeats.
    storing: Mutex<()>,
}

/// This host's contact with the cluster's leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contact {
    Leading,
    Following,
    None,
}

struct State {
    identity: Identity,
    roster: Roster,
    /// The last one as it came, without the addresses that were learnt here.
    signed: SignedRoster,
    contact: Contact,
    /// The address that others are told.
    address: SocketAddr,
    /// Something happened that may need doing.
    wake: bool,
    ending: bool,
    /// The roster that each life of a node was told.
    told: BTreeMap<(u16, u64), u64>,
    /// Attempts in a row that did not reach everybody.
    attempts: u32,
    /// The others do not accept our certificate.
    refused: bool,
    /// When the interim certificate ends that it shows in place of its expired one.
    interim_ends: u64,
}

/// What is to be done now.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// Members to connect to.
    pub dial: Vec<(u16, String, SocketAddr)>,
    /// Linked members that have to be told the roster.
    pub tell: Vec<(u16, u64)>,
    /// Linked members to ask for a newer roster than that of a version.
    pub ask: Vec<(u16, u64)>,
    /// The own certificate is to be replaced.
    pub renew: bool,
}

/// Seconds since 1970.
pub(crate) fn now() -> u64 {
    u64::try_from(clock::real() / 1_000_000_000).unwrap_or(0)
}

impl Membership {
    pub(crate) const EXPIRED: &str = "this host's certificate has expired, or its clock is wrong; start all hosts, then run on one of the voters: dvs cluster recover";

    /// Takes the host's place in its cluster: gives the node its certificate and listens.
    ///
    /// # Errors
    /// When a file is damaged, or the address cannot be used.
    pub fn open(store: Store, dvk: &Node) -> Result<Arc<Self>, Failure> {
        let mut identity = store
            .identity()?
            .ok_or_else(|| Failure::new("this host belongs to no cluster; dvs node join"))?;
        store.settle()?;
        let roster = match store.office()? {
            Some(office) => office.registrar.roster,
            None => store.roster()?,
        };
        let failed = |error: &dyn std::fmt::Display| {
            Failure::new(format!("node {}: {error}", identity.name))
        };
        dvk.set_revoked(revoked(&roster));
        let signed = store.signed()?;
        let membership = Arc::new(Membership {
            store,
            state: Mutex::new(State {
                roster,
                signed,
                contact: Contact::None,
                address: identity.listen,
                wake: true,
                ending: false,
                told: BTreeMap::new(),
                attempts: 0,
                refused: false,
                interim_ends: 0,
                identity: identity.clone(),
            }),
            woken: Condvar::new(),
            visitor: OnceLock::new(),
            storing: Mutex::default(),
        });
        membership.use_credentials(dvk, &identity).map_err(|error| failed(&error))?;
        let bound = dvk.listen_tcp(identity.listen).map_err(|error| {
            Failure::new(format!(
                "node {} cannot listen for other hosts: {error}; choose another address: dvs node start --listen IP:PORT",
                identity.name
            ))
        })?;
        // A port that the system chose is kept: others find this node there after a restart.
        if bound != identity.listen {
            identity.listen = bound;
            membership.store.set_identity(&identity)?;
        }
        let mut state = membership.lock();
        state.address = identity.advertise.unwrap_or(bound);
        state.identity = identity;
        let (node, address) = (state.identity.node, state.address);
        state.roster.moved(node, address);
        drop(state);
        Ok(membership)
    }

    fn use_credentials(
        self: &Arc<Self>,
        dvk: &Node,
        identity: &Identity,
    ) -> Result<(), dvs_dvk::tls::CredentialsError> {
        let weak = Arc::downgrade(self);
        let visitor = move |question: &[u8]| weak.upgrade()?.visitor.get()?(question);
        dvk.set_credentials(&identity.credentials(), Some(Arc::new(visitor)))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_visitor(&self, visitor: Visitor) {
        self.visitor.get_or_init(|| visitor);
    }

    pub(crate) fn set_contact(&self, contact: Contact) {
        if std::mem::replace(&mut self.lock().contact, contact) != contact {
            self.wake();
        }
    }

    /// On a cluster's first node before it has a log: the state that the log starts with.
    pub(crate) fn founding_office(&self) -> Result<Option<Office>, Failure> {
        let Some(mut office) = self.store.office()? else { return Ok(None) };
        let (node, roster) = (self.lock().identity.node, &mut office.registrar.roster);
        roster.version += u64::from(roster.moved(node, self.address()));
        self.store_roster()?;
        Ok(Some(office))
    }

    pub(crate) fn remove_founding_office(&self) -> Result<(), Failure> {
        self.store.remove_office()
    }

    fn store_roster(&self) -> Result<(), Failure> {
        let _storing = dvs_api::sync::lock(&self.storing);
        let (roster, signed) = {
            let state = self.lock();
            (state.roster.clone(), state.signed.clone())
        };
        self.store.set_roster(&roster)?;
        self.store.set_signed(&signed)
    }

    pub(crate) fn cluster(&self) -> [u8; 16] {
        self.lock().identity.cluster
    }

    pub(crate) fn has_authority(&self, certificate: &[u8]) -> bool {
        self.lock().identity.authority == certificate
    }

    /// The address at which a member takes links.
    pub fn address_of(&self, node: u16) -> Option<SocketAddr> {
        self.lock().roster.member(node)?.address
    }

    pub(crate) fn signed_version(&self) -> u64 {
        self.lock().signed.roster.version
    }

    /// The address that others are told.
    pub fn address(&self) -> SocketAddr {
        self.lock().address
    }

    /// The node that admitted this one. In a cluster without a log, it holds the certificate authority.
    pub fn registrar(&self) -> u16 {
        self.lock().identity.registrar
    }

    /// The roster, for others.
    pub fn roster(&self) -> SignedRoster {
        self.lock().signed.clone()
    }

    /// What shims need for their own links.
    pub fn trust(&self) -> Trust {
        let state = self.lock();
        Trust { identity: state.identity.clone(), revoked: revoked(&state.roster) }
    }

    /// Names and numbers of all members.
    pub fn members(&self) -> Vec<(u16, String, Option<SocketAddr>)> {
        let state = self.lock();
        state.roster.members.iter().map(|m| (m.node, m.name.clone(), m.address)).collect()
    }

    /// Another member says that our certificate is revoked.
    pub fn refused(&self) {
        self.lock().refused = true;
    }

    /// What the user should know.
    pub fn warning(&self) -> Option<String> {
        let state = self.lock();
        if state.identity.ends < now() {
            return Some(Membership::EXPIRED.into());
        }
        state.refused.then(|| {
            "the cluster does not accept this host's certificate: it was removed from there; leave the cluster (dvs node stop, dvs node leave) and join it again".to_owned()
        })
    }

    /// Something about the links changed.
    pub fn wake(&self) {
        let mut state = self.lock();
        state.wake = true;
        state.attempts = 0;
        drop(state);
        self.woken.notify_all();
    }

    /// The daemon ends.
    pub fn end(&self) {
        self.lock().ending = true;
        self.woken.notify_all();
    }

    /// Waits until something is to be done; `None`: the daemon ends. `dvk` says who is linked. What
    /// does not succeed is due again, after a while.
    pub fn due(&self, dvk: &Node) -> Option<Due> {
        let mut state = self.lock();
        let mut waited = false;
        loop {
            if state.ending {
                return None;
            }
            if state.wake || waited {
                state.wake = false;
                let due = state.due(&dvk.peers(), now());
                let busy = !due.dial.is_empty() || !due.ask.is_empty() || due.renew;
                state.attempts = if busy { state.attempts.saturating_add(1) } else { 0 };
                if busy || !due.tell.is_empty() {
                    return Some(due);
                }
            }
            let pause = if state.attempts > 0 { pause(state.attempts) } else { IDLE };
            let woken = self.woken.wait_timeout(state, pause);
            let (guard, time) = woken.unwrap_or_else(PoisonError::into_inner);
            state = guard;
            waited = time.timed_out();
        }
    }

    /// Something that was due did not succeed.
    pub fn not_done(&self) {
        let mut state = self.lock();
        state.attempts = state.attempts.max(1);
    }

    /// A member was told the roster of a version.
    pub fn told(&self, node: u16, life: u64, version: u64) {
        self.lock().told.insert((node, life), version);
    }

    /// Records where a member listens. Returns whether that has changed.
    pub fn heard(&self, node: u16, address: SocketAddr) -> bool {
        let has_moved = self.lock().roster.moved(node, address);
        if has_moved && let Err(failure) = self.store_roster() {
            log::warn!("{failure}");
        }
        has_moved
    }

    /// Adopts a newer roster that the cluster's authority has signed, whoever brings it.
    pub fn follow(&self, from: u16, signed: SignedRoster, dvk: &Node) {
        let mut state = self.lock();
        if !signed.is_of(&state.identity.authority) {
            log::warn!("node {from} sent a roster without the authority's signature");
            return;
        }
        let mut removed = Vec::from_iter(state.roster.members.iter().map(|it| it.node));
        state.roster.follow(signed.roster.clone());
        removed.retain(|node| state.roster.member(*node).is_none());
        if signed.roster.version != state.roster.version || signed == state.signed {
            return;
        }
        state.signed = signed;
        log::info!("roster {}: {} members", state.roster.version, state.roster.members.len());
        drop(state);
        if let Err(failure) = self.store_roster() {
            log::warn!("{failure}");
        }
        // Read again under this lock, so that an older list never replaces a newer one.
        let _storing = dvs_api::sync::lock(&self.storing);
        dvk.set_revoked(self.trust().revoked);
        // A suspended link has no connection whose certificate could be checked.
        removed.into_iter().filter(|it| dvk.is_suspended(*it)).for_each(|node| dvk.time_out(node));
        self.wake();
    }

    /// A new token that leads to this host. It is not valid until the coordinator has added it.
    pub fn token(&self) -> Token {
        let state = self.lock();
        Token {
            address: state.address,
            cluster: state.identity.cluster,
            node: state.identity.node,
            authority: fingerprint(&state.identity.authority),
            secret: secret(),
        }
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.lock().identity.ends < now()
    }

    pub(crate) fn needs_interim(&self) -> bool {
        self.has_expired() && self.lock().interim_ends < now()
    }

    /// Shows another certificate for the same key. It is not stored, so the expired one can get the next.
    pub(crate) fn use_interim(
        self: &Arc<Self>,
        dvk: &Node,
        certificate: Vec<u8>,
        ends: u64,
    ) -> Result<(), Failure> {
        let mut state = self.lock();
        let identity = Identity { certificate, ..state.identity.clone() };
        self.use_credentials(dvk, &identity).map_err(|error| Failure::new(error.to_string()))?;
        state.interim_ends = ends;
        drop(state);
        self.wake();
        Ok(())
    }

    /// From now on this certificate and key are shown. The lives of links go on.
    pub fn replace(
        self: &Arc<Self>,
        dvk: &Node,
        key: Vec<u8>,
        issued: (Vec<u8>, u64),
    ) -> Result<(), Failure> {
        let mut state = self.lock();
        let identity =
            Identity { certificate: issued.0, ends: issued.1, key, ..state.identity.clone() };
        self.use_credentials(dvk, &identity).map_err(|error| Failure::new(error.to_string()))?;
        self.store.set_identity(&identity)?;
        state.identity = identity;
        Ok(())
    }
}

impl State {
    fn due(&self, linked: &[(NodeId, u64)], now: u64) -> Due {
        let own = self.identity.node;
        let is_linked = |node: u16| linked.iter().any(|(id, _)| id.0 == node);
        let others = self.roster.members.iter().filter(|m| m.node != own && !is_linked(m.node));
        let tell = linked.iter().map(|(id, life)| (id.0, *life)).filter(|key| {
            self.contact == Contact::Leading
                && self.roster.member(key.0).is_some()
                && self.told.get(key).copied().unwrap_or(0) < self.signed.roster.version
        });
        let is_told = self.contact != Contact::None;
        // In turns: some know no more than we do, and one that was removed will not say so.
        let first = self.attempts as usize * ASKED_AT_ONCE % linked.len().max(1);
        let asked = if is_told { 0 } else { ASKED_AT_ONCE.min(linked.len()) };
        let asked = linked.iter().cycle().skip(first).take(asked);
        Due {
            ask: asked.map(|(id, _)| (id.0, self.roster.version)).collect(),
            dial: others.filter_map(|m| Some((m.node, m.name.clone(), m.address?))).collect(),
            tell: tell.collect(),
            renew: self.identity.ends.saturating_sub(now) < RENEW_BEFORE.as_secs(),
        }
    }
}

fn pause(attempts: u32) -> Duration {
    (AGAIN * 2_u32.saturating_pow(attempts.min(6))).min(AGAIN_AT_MOST)
}

fn revoked(roster: &Roster) -> BTreeSet<dvs_dvk::tls::Fingerprint> {
    roster.revoked.iter().map(|(fingerprint, _)| *fingerprint).collect()
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Refusal::Certificate(failure.to_string())
    }
}

/// The TLS credentials and the revocation list that a daemon passes to its shims.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct Trust {
    /// The node's certificate and key.
    pub identity: Identity,
    /// Certificates that links must refuse.
    pub revoked: BTreeSet<Fingerprint>,
}
