//! Brings hosts back whose certificates have expired, even if all have.
//!
//! `dvs cluster recover` lets one host issue *interim* certificates with the authority in its copy of the log. Each is
//! for the key of a member's current certificate, so only that member can use it, and a removed host gets none. A host
//! with an expired certificate keeps asking all members for one. It then renews as usual, through the leader.

use super::Coordinator;
use crate::membership::store::Office;
use crate::membership::{Membership, now};
use dvs_api::Failure;
use dvs_api::sync::lock;
use dvs_dvk::NodeId;
use dvs_dvk::tls::{Authority, Invitation, ask, fingerprint, public_key};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Begins a request for an interim certificate. The expired one follows.
const REQUEST: &[u8] = b"DVS expired certificate\n";
/// No roster lists an interim certificate, so it cannot be revoked, and must be short.
const INTERIM_LIFE: Duration = Duration::from_secs(10 * 60);
/// How long a host issues them after the command.
const OFFER_TIME: Duration = Duration::from_secs(3600);
/// How long the command waits for the others, which ask every 10 s.
const WAIT: Duration = Duration::from_secs(30);

/// The state of a host that issues interim certificates.
pub(super) struct Offer {
    office: Office,
    began: Instant,
    /// The members with expired certificates that have not asked yet.
    missing: BTreeSet<u16>,
}

impl Coordinator {
    /// Begins to issue interim certificates, and waits for the hosts that need one. Returns whether there are any.
    pub(super) fn offer_certificates(
        self: &Arc<Self>,
        mut office: Office,
    ) -> Result<bool, Failure> {
        let Some(membership) = &self.membership else { return Ok(false) };
        office.registrar.catch_up(membership.roster().roster);
        let expired = office.registrar.roster.members.iter().filter(|it| it.ends < now());
        let mut missing = BTreeSet::from_iter(expired.map(|it| it.node));
        if missing.is_empty() && !membership.has_expired() {
            return Ok(false);
        }
        missing.remove(&self.node);
        let began = Instant::now();
        *lock(&self.offer) = Some(Offer { office, began, missing });
        self.fetch_interim_certificate()?;
        let is_complete =
            || self.is_in_contact() && lock(&self.offer).iter().all(|it| it.missing.is_empty());
        while !is_complete() && began.elapsed() < WAIT {
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(true)
    }

    /// Answers a host without a valid certificate, if it asks for an interim one that it may have.
    pub(super) fn answer_expired(&self, question: &[u8]) -> Option<Vec<u8>> {
        let (certificate, membership) =
            (question.strip_prefix(REQUEST)?, self.membership.as_ref()?);
        let mut offer = lock(&self.offer);
        let Offer { office, missing, .. } =
            offer.as_mut().filter(|it| it.began.elapsed() < OFFER_TIME)?;
        let members = office.registrar.roster.members.iter();
        let node = members
            .filter(|it| it.fingerprint == fingerprint(certificate))
            .map(|it| it.node)
            .next();
        // It may have been removed since the command.
        let node = node.filter(|node| membership.members().iter().any(|it| it.0 == *node))?;
        let authority =
            Authority::load(membership.cluster(), office.certificate.clone(), office.key.clone());
        let issued =
            authority.ok()?.issue(NodeId(node), &public_key(certificate)?, INTERIM_LIFE).ok()?;
        log::warn!("node {node} gets an interim certificate for its expired one");
        missing.remove(&node);
        Some(issued.certificate)
    }

    /// Gets an interim certificate from any member that issues them, unless this host's certificate is valid.
    ///
    /// # Errors
    /// None does.
    pub fn fetch_interim_certificate(&self) -> Result<(), Failure> {
        let Some(membership) = self.membership.as_ref().filter(|it| it.needs_interim()) else {
            return Ok(());
        };
        let identity = membership.trust().identity;
        let question = [REQUEST, &identity.certificate].concat();
        let ask_member = |(node, _, address): &(u16, String, Option<_>)| {
            let (cluster, authority) = (identity.cluster, fingerprint(&identity.authority));
            let invitation = Invitation { cluster, node: NodeId(*node), authority };
            Some(ask(address.filter(|_| *node != self.node)?, &invitation, &question).ok()?.0)
        };
        let ask_all =
            || dvs_pool::each(&membership.members(), ask_member).into_iter().flatten().next();
        let certificate = self.answer_expired(&question).or_else(ask_all);
        let certificate = certificate.ok_or_else(|| Failure::new(Membership::EXPIRED))?;
        membership.use_interim(&self.dvk, certificate, now() + INTERIM_LIFE.as_secs())
    }
}
