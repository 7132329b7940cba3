//! Requests about the cluster's replicated state, and connections to its key spaces.
//!
//! After [`Request::KeySpace`], a control connection carries frames of a 32-bit length, a 64-bit call id and a body.
//! Replies may come in any order.

use crate::client::Client;
use crate::protocol::{Failure, Request, Response};
use crate::sync::lock;
use dvs_dvk::coordination::{self, protocol};
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

/// The size of a frame's length and id.
pub const HEADER_BYTES: usize = 12;
/// Most bytes in a frame's body. A snapshot with all quotas used up is smaller.
pub const MAX_BODY: usize = 128 << 20;

/// An operator's request about the cluster. Response: [`Response::Consensus`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsensusRequest {
    /// Reports the status.
    Status,
    /// Sets how long a host may be silent.
    SetLostAfter(Duration),
    /// Writes a backup to the file beside the request.
    Backup,
    /// Starts a new log from the backup in the file beside the request.
    Restore {
        /// Existing keys may be replaced and lost voters removed.
        force: bool,
    },
    /// Starts a new log from this host's copy.
    Recover {
        /// Lost voters may be removed.
        force: bool,
    },
}

/// The state of the cluster's consensus, as one host sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The members.
    pub hosts: Vec<HostStatus>,
    /// The leader's figures, if a leader answers.
    pub log: Option<LogStatus>,
    /// How long the answering host's lease is certain to last.
    pub lease: Duration,
    /// What the operator should repair.
    pub warnings: Vec<String>,
}

/// The leader's figures.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogStatus {
    /// The Raft term.
    pub term: u64,
    /// The key store's revision.
    pub revision: u64,
    /// The bytes that count against the quotas.
    pub bytes: u64,
    /// How long a host may be silent.
    pub lost_after: Duration,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    /// Its number.
    pub node: u16,
    /// Its name.
    pub name: String,
    /// Its part in the consensus.
    pub role: Role,
    /// Its lease; `None` without a leader, or if it has never had one.
    pub lease: Option<HostLease>,
}

/// The cluster's record of a host's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostLease {
    /// The fencing token. It grows whenever a lost host returns.
    pub epoch: u64,
    /// The time to live.
    pub ttl: Duration,
    /// The lease has expired, and its holder's own deadline passed earlier.
    pub lost: bool,
}

/// A host's part in the consensus.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The voter that orders all changes.
    Leader,
    /// Holds the log and votes.
    Voter,
    /// Holds the log, ready to replace a voter.
    Learner,
    /// Sends its requests to the leader.
    Member,
}

impl Role {
    /// Whether the host counts towards the majority.
    #[must_use]
    pub fn votes(self) -> bool {
        matches!(self, Role::Leader | Role::Voter)
    }

    /// The name in tables and JSON.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Voter => "voter",
            Role::Learner => "learner",
            Role::Member => "member",
        }
    }
}

impl Client {
    /// Sends a request about the cluster, and returns the status after it.
    pub fn consensus(
        &self,
        request: ConsensusRequest,
        file: Option<&std::fs::File>,
    ) -> Result<Status, Failure> {
        self.send(&Request::Consensus(request), file.map(AsFd::as_fd).as_slice())?;
        match self.receive()?.0 {
            Response::Consensus(status) => Ok(status),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Asks for the pairs of live hosts that cannot talk to each other, by node number.
    ///
    /// # Errors
    /// The daemon does not answer, or predates this request. It then closes the connection.
    pub fn broken_links(&self) -> Result<Vec<(u16, u16)>, Failure> {
        match self.ask(&Request::BrokenLinks)? {
            Response::BrokenLinks(pairs) => Ok(pairs),
            other => Err(self.unexpected(&other)),
        }
    }
}

/// Appends a frame to a buffer.
pub fn push_frame(buffer: &mut Vec<u8>, id: u64, body: &[u8]) {
    buffer.extend(u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes());
    buffer.extend(id.to_le_bytes());
    buffer.extend_from_slice(body);
}

/// The id and the body's length.
pub fn parse_header([a, b, c, d, id @ ..]: [u8; HEADER_BYTES]) -> io::Result<(u64, usize)> {
    match u32::from_le_bytes([a, b, c, d]) as usize {
        length @ ..=MAX_BODY => Ok((u64::from_le_bytes(id), length)),
        length => Err(io::Error::other(format!("a frame of {length} bytes is too long"))),
    }
}

/// Writes one frame.
pub fn write_frame(mut writer: impl Write, id: u64, body: &[u8]) -> io::Result<()> {
    let mut frame = Vec::new();
    push_frame(&mut frame, id, body);
    writer.write_all(&frame)
}

/// Reads one frame: its id and body.
pub fn read_frame(mut reader: impl Read) -> io::Result<(u64, Vec<u8>)> {
    let mut header = [0; HEADER_BYTES];
    reader.read_exact(&mut header)?;
    let (id, length) = parse_header(header)?;
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    Ok((id, body))
}

/// Connects to a container's key space, or the operators', through the daemon with this folder.
pub fn connect(node: &Path, container: Option<u64>) -> Result<UnixStream, Failure> {
    Ok(Client::question(node, |client| client.ask(&Request::KeySpace(container)))?.0.into_stream())
}

/// The transport for a [`coordination::Client`] of the operators' key space, with one connection for each concurrent call.
pub fn operator_transport(
    node: PathBuf,
) -> impl Fn(&protocol::Request) -> coordination::Result<protocol::Reply> {
    let idle: Mutex<Vec<UnixStream>> = Mutex::default();
    let call = move |request: &protocol::Request| {
        let body = postcard::to_stdvec(request).map_err(io::Error::other)?;
        // Writing fails on a connection to an earlier daemon, so the request has not arrived there.
        let reused = lock(&idle).pop();
        let stream = match reused.filter(|stream| write_frame(stream, 0, &body).is_ok()) {
            Some(stream) => stream,
            None => {
                let stream =
                    connect(&node, None).map_err(|failure| io::Error::other(failure.message))?;
                write_frame(&stream, 0, &body)?;
                stream
            }
        };
        let (_, reply) = read_frame(&stream)?;
        lock(&idle).push(stream);
        postcard::from_bytes(&reply).map_err(io::Error::other)
    };
    move |request| {
        call(request).map_err(|error| {
            coordination::Error::Disconnected(match error.kind() {
                io::ErrorKind::UnexpectedEof => "it closed the connection".into(),
                io::ErrorKind::WouldBlock => "timed out".into(),
                _ => crate::error::reason(&error),
            })
        })?
    }
}
