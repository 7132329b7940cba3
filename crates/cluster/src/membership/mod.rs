//! A cluster of hosts: one node is the registrar, lets others in by tokens, and says who belongs.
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

pub(crate) use join::{Admission, Question};
pub use join::{create, join, resolve};
pub use signed::SignedRoster;

use core::{Member, Refusal, Registrar, Roster};
use dvs_api::protocol::Failure;
use dvs_dvk::tls::{Authority, CERTIFICATE_LIFE, Fingerprint, Issued, fingerprint, secret};
use dvs_dvk::{Node, NodeId};
use dvs_sys::clock;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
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
/// So many members are asked for the roster each time that the registrar is not reached.
const ASKED_AT_ONCE: usize = 3;

/// See the module.
pub struct Membership {
    store: Store,
    state: Mutex<State>,
    woken: Condvar,
}

struct State {
    identity: Identity,
    roster: Roster,
    /// The last one as it came, without the addresses that were learnt here.
    signed: SignedRoster,
    /// On the registrar's node.
    office: Option<(Registrar, Authority)>,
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
    /// Takes the host's place in its cluster: gives the node its certificate and listens.
    ///
    /// # Errors
    /// When a file is damaged, or the address cannot be used.
    pub fn open(store: Store, dvk: &Node) -> Result<Arc<Self>, Failure> {
        let mut identity = store
            .identity()?
            .ok_or_else(|| Failure::new("this host belongs to no cluster; dvs node join"))?;
        store.settle()?;
        let office = match store.office()? {
            Some(Office { registrar, certificate, key }) => {
                let authority = Authority::load(identity.cluster, certificate, key)
                    .map_err(|error| Failure::new(format!("the cluster's authority: {error}")))?;
                Some((registrar, authority))
            }
            None => None,
        };
        let roster = match &office {
            Some((registrar, _)) => registrar.roster.clone(),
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
                office,
                address: identity.listen,
                wake: true,
                ending: false,
                told: BTreeMap::new(),
                attempts: 0,
                refused: false,
                identity: identity.clone(),
            }),
            woken: Condvar::new(),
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
        membership.moved(&mut state, node, address)?;
        drop(state);
        Ok(membership)
    }

    fn use_credentials(
        self: &Arc<Self>,
        dvk: &Node,
        identity: &Identity,
    ) -> Result<(), dvs_dvk::tls::CredentialsError> {
        let weak = Arc::downgrade(self);
        let visitor = move |question: &[u8]| weak.upgrade()?.visited(question);
        dvk.set_credentials(&identity.credentials(), Some(Arc::new(visitor)))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has the registrar decide something. What cannot be written has not happened: nobody hears of a roster that a
    /// restart would take back, and whose version would then be given to another one.
    fn decide<T, E: From<Failure>>(
        &self,
        state: &mut State,
        change: impl FnOnce(&mut Registrar, &Authority) -> Result<T, E>,
    ) -> Result<T, E> {
        let (registrar, authority) = state.office()?;
        let mut changed = registrar.clone();
        let answer = change(&mut changed, authority)?;
        if changed != *registrar {
            let (certificate, key) = (authority.certificate().to_vec(), authority.key().to_vec());
            let office = Office { registrar: changed, certificate, key };
            self.store.set_office(&office)?;
            *registrar = office.registrar;
            state.roster = registrar.roster.clone();
        }
        Ok(answer)
    }

    /// A member, or this node, listens at an address.
    fn moved(&self, state: &mut State, node: u16, address: SocketAddr) -> Result<(), Failure> {
        if state.office.is_some() {
            return self.decide(state, |registrar, _| {
                // The others are to know it as well.
                registrar.roster.version += u64::from(registrar.roster.moved(node, address));
                Ok(())
            });
        }
        if state.roster.moved(node, address) {
            self.store.set_roster(&state.roster)
        } else {
            Ok(())
        }
    }

    /// The address that others are told.
    pub fn address(&self) -> SocketAddr {
        self.lock().address
    }

    /// The node that decides.
    pub fn registrar(&self) -> u16 {
        self.lock().identity.registrar
    }

    /// The roster, for others.
    pub fn roster(&self) -> SignedRoster {
        let state = self.lock();
        match &state.office {
            Some((_, authority)) => SignedRoster::new(state.roster.clone(), authority),
            None => state.signed.clone(),
        }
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
        if state.identity.ends < now() && state.office.is_none() {
            return Some(format!(
                "this host's certificate has expired, or its clock is wrong; remove it on the first node (dvs node rm {}), leave the cluster here (dvs node stop, dvs node leave) and join it anew",
                state.identity.name
            ));
        }
        state.refused.then(|| {
            "the cluster does not accept this host's certificate: it was removed from there; leave the cluster (dvs node stop, dvs node leave) and join it anew".to_owned()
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

    /// A member says where it listens.
    pub fn heard(&self, node: u16, address: Option<SocketAddr>) {
        let mut state = self.lock();
        if let Some(address) = address
            && let Err(failure) = self.moved(&mut state, node, address)
        {
            log::warn!("{failure}");
        }
    }

    /// A roster from another node; only the registrar's is followed, whoever brings it.
    pub fn follow(&self, from: u16, signed: SignedRoster, dvk: &Node) {
        let mut state = self.lock();
        let is_true = from == state.identity.registrar || signed.is_of(&state.identity.authority);
        if !is_true || state.office.is_some() {
            log::warn!("node {from} sent a roster that is not the registrar's");
            return;
        }
        let is_news = state.roster.follow(signed.roster.clone());
        if signed.roster.version == state.roster.version && signed != state.signed {
            if let Err(failure) = self.store.set_signed(&signed) {
                log::warn!("{failure}");
            }
            state.signed = signed;
        }
        if !is_news {
            return;
        }
        log::info!("roster {}: {} members", state.roster.version, state.roster.members.len());
        if let Err(failure) = self.store.set_roster(&state.roster) {
            log::warn!("{failure}");
        }
        let revoked = revoked(&state.roster);
        drop(state);
        dvk.set_revoked(revoked);
        self.wake();
    }

    /// A token for `uses` nodes, valid for `life` seconds.
    pub fn token(&self, life: u64, uses: u32) -> Result<String, Failure> {
        let mut state = self.lock();
        let (address, identity) = (state.address, state.identity.clone());
        let token = Token {
            address,
            cluster: identity.cluster,
            node: identity.node,
            authority: fingerprint(&identity.authority),
            secret: secret(),
        };
        self.decide(&mut state, |registrar, _| {
            registrar.add_token(fingerprint(&token.secret), now(), life, uses).map_err(refused)
        })?;
        Ok(token.word())
    }

    /// Removes a member for good; its number.
    pub fn remove(&self, name: &str, dvk: &Node) -> Result<u16, Failure> {
        let mut state = self.lock();
        let remove = |registrar: &mut Registrar, _: &Authority| {
            registrar.remove(name, now()).map_err(refused)
        };
        let node = self.decide(&mut state, remove)?;
        let revoked = revoked(&state.roster);
        drop(state);
        log::info!("node {name} ({node}) was removed from the cluster");
        dvk.set_revoked(revoked);
        dvk.give_up(NodeId(node));
        self.wake();
        Ok(node)
    }

    /// A new certificate for a member, or for the registrar itself. The old one is valid until
    /// [`Membership::retire`].
    pub fn certify(&self, node: u16, public: &[u8]) -> Result<Issued, Failure> {
        self.decide(&mut self.lock(), |registrar, authority| {
            if registrar.roster.member(node).is_none() {
                return Err(Failure::new(format!("node {node} is no member of the cluster")));
            }
            let issued = authority
                .issue(NodeId(node), public, CERTIFICATE_LIFE)
                .map_err(|error| Failure::new(error.to_string()))?;
            registrar.renewed(node, issued.fingerprint, issued.ends, now());
            Ok(issued)
        })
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

    /// A member shows its new certificate everywhere.
    pub fn retire(&self, node: u16, dvk: &Node) -> Result<(), Failure> {
        let mut state = self.lock();
        self.decide(&mut state, |registrar, _| {
            registrar.retire(node, now());
            Ok::<_, Failure>(())
        })?;
        let revoked = revoked(&state.roster);
        drop(state);
        dvk.set_revoked(revoked);
        self.wake();
        Ok(())
    }

    /// Somebody without a certificate asks.
    fn visited(&self, question: &[u8]) -> Option<Vec<u8>> {
        let question = Question::decode(question)?;
        let admitted = self.admit(&question);
        match &admitted {
            Ok(admission) => log::info!("node {} joined the cluster", admission.name),
            Err(refusal) => log::warn!("a node that wants to join is refused: {refusal}"),
        }
        self.wake();
        Some(join::encode(&admitted))
    }

    fn admit(&self, question: &Question) -> Result<Admission, Refusal> {
        let mut state = self.lock();
        if state.office.is_none() {
            return Err(Refusal::Token);
        }
        let (own, digest) = (state.identity.node, fingerprint(&question.secret));
        self.decide(&mut state, |registrar, authority| {
            let (node, name) = registrar.admit(&digest, question.name.as_deref(), now())?;
            let Issued { certificate, fingerprint, ends } = authority
                .issue(NodeId(node), &question.public, CERTIFICATE_LIFE)
                .map_err(|error| Refusal::Certificate(error.to_string()))?;
            registrar.enter(Member { node, name: name.clone(), address: None, fingerprint, ends });
            let roster = registrar.roster.clone();
            Ok(Admission { node, name, registrar: own, certificate, ends, roster })
        })
    }
}

impl State {
    fn office(&mut self) -> Result<(&mut Registrar, &Authority), Failure> {
        let registrar = self.identity.registrar;
        let keeper = self.roster.member(registrar);
        let name = keeper.map_or_else(|| format!("n{registrar}"), |member| member.name.clone());
        let at = keeper.and_then(|member| member.address);
        match self.office.as_mut() {
            Some((registrar, authority)) => Ok((registrar, authority)),
            None => Err(Failure::new(format!(
                "the cluster's members are decided on node {name}{}; run this there",
                at.map_or_else(String::new, |at| format!(" ({at})"))
            ))),
        }
    }

    fn due(&self, linked: &[(NodeId, u64)], now: u64) -> Due {
        let own = self.identity.node;
        let is_linked = |node: u16| linked.iter().any(|(id, _)| id.0 == node);
        let others = self.roster.members.iter().filter(|m| m.node != own && !is_linked(m.node));
        let tell = linked.iter().map(|(id, life)| (id.0, *life)).filter(|key| {
            self.office.is_some()
                && self.roster.member(key.0).is_some()
                && self.told.get(key).is_none_or(|told| *told < self.roster.version)
        });
        let is_told = self.office.is_some() || is_linked(self.identity.registrar);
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

#[allow(clippy::needless_pass_by_value, reason = "for map_err")]
fn refused(refusal: Refusal) -> Failure {
    Failure::new(refusal.to_string())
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
