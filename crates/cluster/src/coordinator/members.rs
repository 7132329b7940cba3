//! Changes of the members: any host requests them, and the leader decides.

use super::forward::{TIMEOUT, decoded};
use super::messages::{Call, Changed, MemberChange, Signed};
use super::{Coordinator, Local};
use crate::membership::core::{Member, Refusal, Registrar};
use crate::membership::token::Token;
use crate::membership::{Admission, Question, SignedRoster, encode_answer, now};
use crate::state::{Command, State};
use dvs_api::protocol::Failure;
use dvs_consensus::voters;
use dvs_consensus::{RequestId, encode, node_of};
use dvs_dvk::NodeId;
use dvs_dvk::tls::{Authority, CERTIFICATE_LIFE, Issued, fingerprint};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tokio::task::JoinHandle;

/// How long a removal waits for the other replicas to report and catch up, as after a change of leader. A heartbeat
/// to the former leader takes up to two seconds to time out, and the next one follows within a second.
const CATCH_UP_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(3500);

impl Coordinator {
    /// Makes a token valid for `uses` hosts and `life` seconds.
    pub fn add_token(self: &Arc<Self>, token: &Token, life: u64, uses: u32) -> Result<(), Failure> {
        self.request(MemberChange::AddToken { digest: fingerprint(&token.secret), life, uses })
    }

    /// Removes another member permanently and revokes its certificates.
    pub fn remove(self: &Arc<Self>, name: &str) -> Result<(), Failure> {
        let node = self.request(MemberChange::Remove(name.into()))?;
        log::info!("node {name} ({node}) was removed from the cluster");
        self.dvk.give_up(NodeId(node));
        Ok(())
    }

    /// Certifies a member's new key. Returns the certificate and its end. The old one stays valid until
    /// [`Coordinator::retire`].
    pub fn certify(
        self: &Arc<Self>,
        node: u16,
        public: Vec<u8>,
    ) -> Result<(Vec<u8>, u64), Failure> {
        self.request(MemberChange::Certify { node, public })
    }

    /// Revokes the certificates that a member has replaced.
    pub fn retire(self: &Arc<Self>, node: u16) -> Result<(), Failure> {
        self.request(MemberChange::Retire(node))
    }

    /// Records the address of a member that sends no heartbeats.
    pub fn record_address(self: &Arc<Self>, node: u16, address: std::net::SocketAddr) {
        let this = Arc::clone(self);
        self.spawn(Box::pin(async move {
            if let Err(failure) =
                this.forward(Call::Members(MemberChange::Move(node, address))).await
            {
                log::debug!("the address of node {node}: {failure}");
            }
        }));
    }

    /// Answers a host that wants to join.
    pub(super) fn admit(self: &Arc<Self>, question: &[u8]) -> Option<Vec<u8>> {
        let admitted = self.request::<Admission>(MemberChange::Admit(Question::decode(question)?));
        match &admitted {
            Ok(admission) => log::info!("node {} joined the cluster", admission.name),
            Err(failure) => log::warn!("a node that wants to join is refused: {failure}"),
        }
        Some(encode_answer(&admitted.map_err(Refusal::from)))
    }

    fn request<T: DeserializeOwned>(self: &Arc<Self>, change: MemberChange) -> Result<T, Failure> {
        let changed: Changed =
            self.block_on(|this| async move { this.ask(Call::Members(change)).await })?;
        let (result, roster) = changed.map_err(|refusal| Failure::new(refusal.to_string()))?;
        self.adopt(roster);
        decoded(&result)
    }

    /// Stores and enforces a roster. Blocks.
    pub(super) fn adopt(&self, (roster, signature): Signed) {
        if let Some((membership, daemon)) = self.membership.as_ref().zip(self.daemon.upgrade()) {
            membership.follow(self.node, SignedRoster { roster, signature }, &self.dvk);
            daemon.roster_changed();
        }
    }

    pub(super) fn adopt_later(self: &Arc<Self>, roster: Signed) -> JoinHandle<()> {
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || this.adopt(roster))
    }

    pub(super) fn sign(&self, state: &State) -> Option<Signed> {
        let signed = SignedRoster::new(
            state.office.as_ref()?.registrar.roster.clone(),
            &self.authority(state)?,
        );
        Some((signed.roster, signed.signature))
    }

    fn authority(&self, state: &State) -> Option<Authority> {
        let office = state.office.as_ref()?;
        Authority::load(
            self.membership.as_ref()?.cluster(),
            office.certificate.clone(),
            office.key.clone(),
        )
        .ok()
    }

    /// On the leader: commits a change. It runs as a task, because the lock must be held until the entry is applied.
    pub(super) fn change_members(
        self: &Arc<Self>,
        local: &Arc<Local>,
        from: u16,
        id: Option<RequestId>,
        change: MemberChange,
    ) -> JoinHandle<Option<Changed>> {
        let (this, local) = (Arc::clone(self), Arc::clone(local));
        tokio::spawn(async move {
            let _changing = tokio::time::timeout(TIMEOUT, local.changing.lock()).await.ok()?;
            let result = match this.commit_change(&local, from, id, change).await? {
                Ok(result) => result,
                Err(refusal) => return Some(Err(refusal)),
            };
            let roster = this.sign(&local.state())?;
            this.adopt_later(roster.clone()).await.ok()?;
            Some(Ok((result, roster)))
        })
    }

    async fn commit_change(
        &self,
        local: &Local,
        from: u16,
        id: Option<RequestId>,
        change: MemberChange,
    ) -> Option<Result<Vec<u8>, Refusal>> {
        let term = local.replica.read_barrier().await?;
        if let Some(result) = id.and_then(|id| local.replica.result_of(id)) {
            return Some(Ok(result));
        }
        let level = local.state().level;
        if let MemberChange::Admit(question) = &change
            && question.level < level
        {
            return Some(Err(Refusal::from(Failure::new(format!(
                "the cluster is at level {level}, and the new host's dvs supports only level {}; upgrade it first",
                question.level
            )))));
        }
        let before = local.state().office.as_ref()?.registrar.clone();
        if let MemberChange::Remove(name) = &change
            && let Some(member) = before.roster.named(name)
        {
            if member.node == from {
                return Some(Err(Refusal::Registrar(name.clone())));
            }
            if let Err(failure) = local.check_has_no_last_copy(member.node, name) {
                return Some(Err(failure.into()));
            }
            if !self.withdraw_vote(local, term, member.node).await? {
                return Some(Err(Refusal::Needed(name.clone())));
            }
        }
        let (mut registrar, authority) = (before.clone(), self.authority(&local.state())?);
        match decide(&mut registrar, &authority, from, change) {
            Ok(result) if registrar != before => {
                local.commit(id, Some(term), Command::Members { registrar, result }).await.map(Ok)
            }
            unchanged => Some(unchanged),
        }
    }

    /// Replaces a voter while its vote still counts. Returns false if the rest would have no majority.
    async fn withdraw_vote(&self, local: &Local, term: u64, node: u16) -> Option<bool> {
        let includes =
            |voters: &std::collections::BTreeSet<u64>| voters.iter().any(|id| node_of(*id) == node);
        let deadline = tokio::time::Instant::now() + CATCH_UP_TIMEOUT;
        while includes(&local.replica.view().voters) {
            local.replica.refresh_view().await;
            local.replica.read_barrier().await?;
            let mut members = local.health(term)?;
            members.remove(&node);
            match voters::next_step(
                local.replica.store().replica(),
                &local.replica.view(),
                &members,
            ) {
                Some(step) => local.replica.reconfigure(step).await?,
                None if tokio::time::Instant::now() >= deadline => return Some(false),
                None => tokio::time::sleep(CATCH_UP_TIMEOUT / 30).await,
            }
        }
        // A leader that removes itself leaves the rest to its successor.
        (node != self.node).then_some(true)
    }
}

/// Applies a change that `from` has requested, and returns its encoded result.
fn decide(
    registrar: &mut Registrar,
    authority: &Authority,
    from: u16,
    change: MemberChange,
) -> Result<Vec<u8>, Refusal> {
    let issue = |node, public: &[u8]| {
        authority
            .issue(NodeId(node), public, CERTIFICATE_LIFE)
            .map_err(|error| Refusal::Certificate(error.to_string()))
    };
    match change {
        MemberChange::AddToken { digest, life, uses } => {
            registrar.add_token(digest, now(), life, uses)?;
        }
        MemberChange::Retire(node) => registrar.retire(node, now()),
        MemberChange::Move(node, address) => {
            registrar.roster.version += u64::from(registrar.roster.moved(node, address));
        }
        MemberChange::Remove(name) => return Ok(encode(&registrar.remove(&name, now())?)),
        MemberChange::Certify { node, public } => {
            registrar.roster.member(node).ok_or_else(|| Refusal::Unknown(format!("n{node}")))?;
            let issued = issue(node, &public)?;
            registrar.renewed(node, issued.fingerprint, issued.ends, now());
            return Ok(encode(&(issued.certificate, issued.ends)));
        }
        MemberChange::Admit(question) => {
            let (node, name) =
                registrar.admit(&fingerprint(&question.secret), question.name.as_deref(), now())?;
            let Issued { certificate, fingerprint, ends } = issue(node, &question.public)?;
            registrar.enter(Member { node, name: name.clone(), address: None, fingerprint, ends });
            let roster = registrar.roster.clone();
            return Ok(encode(&Admission {
                node,
                name,
                registrar: from,
                certificate,
                ends,
                roster,
            }));
        }
    }
    Ok(Vec::new())
}
