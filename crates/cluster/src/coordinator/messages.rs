//! Requests between coordinators. Hosts upgrade one at a time, so only append variants.
//!
//! A host cannot know its leader's release, so levels follow the encoded message, where older releases ignore them.

use crate::membership::Question;
use crate::membership::core::{Refusal, Roster};
use crate::state::Space;
use dvs_api::level::Level;
use dvs_consensus::{ReplicaId, RequestId, encode};
use dvs_dvk::coordination::protocol::Request;
use dvs_dvk::tls::Fingerprint;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// A call, with the generation of the sender's log.
#[derive(Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) generation: u64,
    pub(super) id: RequestId,
    pub(super) call: Call,
}

impl Envelope {
    /// Encodes the envelope, followed by the level of the host that reports or joins, and by a heartbeat's
    /// unlinked members.
    pub(super) fn encode(&self) -> Vec<u8> {
        match &self.call {
            Call::Heartbeat(Heartbeat { level, unlinked, .. }) => encode(&(self, level, unlinked)),
            Call::Members(MemberChange::Admit(Question { level, .. })) => encode(&(self, level)),
            _ => encode(self),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Envelope> {
        let (mut envelope, rest) = postcard::take_from_bytes::<Envelope>(bytes).ok()?;
        let (level, rest) = postcard::take_from_bytes(rest).unwrap_or((Level::BASE, &[]));
        match &mut envelope.call {
            Call::Heartbeat(heartbeat) => {
                heartbeat.level = level;
                heartbeat.unlinked = postcard::from_bytes(rest).unwrap_or_default();
            }
            Call::Members(MemberChange::Admit(question)) => question.level = level,
            _ => {}
        }
        Some(envelope)
    }
}

/// Decodes the answer to a heartbeat. An older leader omits the lost hosts, and perhaps the level.
pub(super) fn decode_renewal(bytes: &[u8]) -> Option<(Renewal, Level, BTreeSet<u16>)> {
    let (renewal, rest) = postcard::take_from_bytes(bytes).ok()?;
    let (level, rest) = postcard::take_from_bytes(rest).unwrap_or((Level::BASE, &[]));
    Some((renewal, level, postcard::from_bytes(rest).unwrap_or_default()))
}

/// Every call except `Probe` is for the leader.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Call {
    /// Result: [`Probed`].
    Probe,
    /// Result: [`Renewal`], followed by the cluster's level and its lost hosts.
    Heartbeat(Heartbeat),
    /// Result: that of the key store.
    Keys(Space, Request),
    /// Result: [`Changed`].
    Members(MemberChange),
    DropSpace(Space),
    SetLostAfter(Duration),
    /// Result: `Status`, followed by the pairs of hosts whose link is down.
    Status,
    /// Result: `State`.
    Export,
    /// Result: the `Placement` or a refusal, and the `Catalog` after it.
    Place(u64, dvs_api::replication::Update),
    /// Result: `Catalog`. With a revision, it waits for a newer one.
    Catalog(Option<u64>),
    /// Result: a container's record, if it exists.
    Record(u64),
    MoveSpace(Space, Space),
    Services(super::services::ServiceCall),
    /// Result: the `Safeguards` by id, of one placement or of all. Needs level 3.
    Safeguards(Option<u64>),
}

/// The answer to an [`Envelope`].
#[derive(Serialize, Deserialize)]
pub(super) struct Response {
    pub(super) generation: u64,
    /// `None` asks the caller to find the leader and try again.
    #[serde(with = "serde_bytes")]
    pub(super) result: Option<Vec<u8>>,
}

/// What any host reports of itself.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Probed {
    pub(super) is_leader: bool,
    /// The term and index of its last entry.
    pub(super) position: Option<(u64, u64)>,
    /// The voters, according to its log.
    pub(super) voters: BTreeSet<u16>,
}

/// Renews the sender's lease.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    /// `None` if its log has failed.
    pub(super) replica: Option<ReplicaId>,
    /// The generation that `replica` belongs to.
    pub(super) generation: u64,
    pub(super) address: Option<SocketAddr>,
    /// The time to live that it counts on; `None` until it has learned the cluster's setting.
    pub(super) ttl: Option<Duration>,
    pub(super) roster_version: u64,
    /// The sender's highest level; see [`Envelope::encode`].
    #[serde(skip)]
    pub(super) level: Level,
    /// The members that the sender has no DVK link to; `None` from an older release.
    #[serde(skip)]
    pub(super) unlinked: Option<BTreeSet<u16>>,
}

/// A roster and the authority's signature.
pub(super) type Signed = (Roster, Vec<u8>);

#[derive(Serialize, Deserialize)]
pub(super) struct Renewal {
    pub(super) lost_after: Duration,
    pub(super) voters: BTreeSet<u16>,
    /// Present if the sender's is out of date.
    pub(super) roster: Option<Signed>,
    /// The sender's containers that have a key space.
    pub(super) containers: Vec<u64>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum MemberChange {
    AddToken {
        digest: Fingerprint,
        life: u64,
        uses: u32,
    },
    /// Result: `Admission`.
    Admit(Question),
    /// Result: the node's number.
    Remove(String),
    /// Result: the certificate and its end.
    Certify {
        node: u16,
        public: Vec<u8>,
    },
    /// Revokes the certificates that a node has replaced.
    Retire(u16),
    Move(u16, SocketAddr),
}

/// The encoded result of a [`MemberChange`], and the roster after it.
pub(super) type Changed = Result<(Vec<u8>, Signed), Refusal>;
