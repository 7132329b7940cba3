//! Requests between coordinators. Hosts upgrade one at a time, so only append variants.

use crate::membership::Question;
use crate::membership::core::{Refusal, Roster};
use crate::state::Space;
use dvs_consensus::{ReplicaId, RequestId};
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

/// Every call except `Probe` is for the leader.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Call {
    /// Result: [`Probed`].
    Probe,
    /// Result: [`Renewal`].
    Heartbeat(Heartbeat),
    /// Result: that of the key store.
    Keys(Space, Request),
    /// Result: [`Changed`].
    Members(MemberChange),
    DropSpace(Space),
    SetLostAfter(Duration),
    /// Result: `Status`.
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
