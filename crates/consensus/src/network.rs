//! Raft's messages over the [`Transport`].

use crate::machine::{StateMachine, described};
use crate::transport::{Channel, Transport, within};
use crate::{ReplicaId, Types, decode, encode, node_of};
use openraft::alias::{LogIdOf, SnapshotOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{EmptyNode, Raft, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Long enough for a slow disk. The transport notices a dead network earlier.
const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Serialize, Deserialize)]
enum Message {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Snapshot(VoteOf<Types>, #[serde(with = "serde_bytes")] Vec<u8>),
}

/// [`AppendError`], encodable.
#[derive(Serialize, Deserialize)]
enum Rejection {
    Conflict(LogIdOf<Types>, Option<Vec<LogIdOf<Types>>>),
    HigherVote(VoteOf<Types>),
}

impl From<AppendError<Types>> for Rejection {
    fn from(error: AppendError<Types>) -> Self {
        match error {
            AppendError::Conflict { log_id, hint } => {
                Rejection::Conflict(log_id, hint.map(|hint| hint.log_ids))
            }
            AppendError::HigherVote(vote) => Rejection::HigherVote(vote),
        }
    }
}

impl From<Rejection> for AppendError<Types> {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Conflict(log_id, hint) => {
                AppendError::Conflict { log_id, hint: hint.map(ConflictHint::new) }
            }
            Rejection::HigherVote(vote) => AppendError::HigherVote(vote),
        }
    }
}

/// Answers a message; `None` if it is for an earlier replica of this host, or the replica has stopped.
pub(crate) async fn answer(raft: &Raft<Types, StateMachine>, request: &[u8]) -> Option<Vec<u8>> {
    let (target, message): (ReplicaId, Message) = decode(request).ok()?;
    if target != *raft.node_id() {
        return None;
    }
    Some(match message {
        Message::Append(entries) => {
            encode(&raft.append_entries(entries).await.ok()?.map_err(Rejection::from))
        }
        Message::Vote(vote) => encode(&raft.vote(vote).await.ok()?),
        Message::PreVote(vote) => encode(&raft.pre_vote(vote).await.ok()?),
        Message::Snapshot(vote, bytes) => {
            encode(&raft.install_full_snapshot(vote, described(bytes).ok()?).await.ok()?)
        }
    })
}

pub(crate) struct Network(pub(crate) Arc<Transport>);

impl RaftNetworkFactory<Types> for Network {
    type Network = Remote;

    async fn new_client(&mut self, target: ReplicaId, _: &EmptyNode) -> Remote {
        Remote { transport: Arc::clone(&self.0), target }
    }
}

/// Another replica.
pub(crate) struct Remote {
    transport: Arc<Transport>,
    target: ReplicaId,
}

impl Remote {
    async fn call<T: DeserializeOwned>(&self, message: Message) -> Result<T, Unreachable<Types>> {
        let (channel, limit) = match message {
            Message::Snapshot(..) => (Channel::Snapshot, SNAPSHOT_TIMEOUT),
            _ => (Channel::Raft, TIMEOUT),
        };
        let request = encode(&(self.target, message));
        let reply =
            within(limit, self.transport.call(node_of(self.target), channel, request)).await;
        reply.and_then(|reply| decode(&reply)).map_err(|error: io::Error| Unreachable::new(&error))
    }
}

impl RaftNetworkV2<Types> for Remote {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        entries: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let result: Result<_, Rejection> = self.call(Message::Append(entries)).await?;
        Ok(result.map_err(AppendError::from))
    }

    async fn vote(
        &mut self,
        vote: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.call(Message::Vote(vote)).await?)
    }

    async fn pre_vote(
        &mut self,
        vote: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.call(Message::PreVote(vote)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, Vec<u8>>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            response = self.call(Message::Snapshot(vote, snapshot.snapshot)) => Ok(response?),
            closed = cancel => Err(closed.into()),
        }
    }
}
