//! Serves connections: those of other members, those of local key clients, and control tunnels between hosts.

use super::Coordinator;
use super::messages::{Call, Envelope, Probed, Response};
use crate::state::Space;
use dvs_api::error::reason;
use dvs_api::protocol::Failure;
use dvs_consensus::multiplex::{self, Reply};
use dvs_consensus::transport::{Channel, Connection};
use dvs_consensus::{decode, encode, node_of};
use dvs_dvk::coordination::{Error, protocol};
use std::io;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::copy_bidirectional_with_sizes;

const TUNNEL_BUFFER: usize = 256 << 10;

impl Coordinator {
    /// Takes a connection that arrived for [`super::ROUTE`]. Blocks until the peer is authenticated, so that the
    /// listener's limit on anonymous connections covers the handshake.
    pub fn accept(self: &Arc<Self>, socket: TcpStream) -> Result<(), Failure> {
        let connection = self.block_on(|this| async move {
            this.transport.accept(socket).await.map_err(|error| Failure::new(reason(&error)))
        })?;
        let this = Arc::clone(self);
        self.spawn(Box::pin(async move {
            let (node, channel) = (connection.node, connection.channel);
            let ended = match channel {
                Channel::Tunnel => this.serve_tunnel(connection).await,
                _ => {
                    this.transport
                        .serve(connection, &|request| this.answer_peer(node, channel, request))
                        .await
                }
            };
            log::trace!("{channel:?} connection from node {node}: {ended:?}");
        }));
        Ok(())
    }

    /// Serves the key space of a container of this node, or the operators', on a local connection.
    pub fn serve_keys(
        self: &Arc<Self>,
        stream: UnixStream,
        container: Option<u64>,
        is_replicated: bool,
    ) {
        let home = if is_replicated { crate::state::ANY_HOME } else { self.node };
        let space = container.map_or(Space::Operator, |id| Space::Container { home, id });
        let this = Arc::clone(self);
        self.spawn(Box::pin(async move {
            let answer = |request| Ok(this.answer_client(space, request));
            let ended =
                async { multiplex::serve(Box::new(asynchronous(stream)?), &answer).await }.await;
            log::trace!("connection to {space:?}: {ended:?}");
        }));
    }

    /// Opens a control connection to another member's daemon.
    pub fn tunnel(self: &Arc<Self>, node: u16) -> Result<UnixStream, Failure> {
        self.block_on(|this| async move {
            let open = async {
                let (ours, theirs) = UnixStream::pair()?;
                this.splice(
                    this.transport.connect(node, Channel::Tunnel).await?,
                    asynchronous(ours)?,
                );
                Ok(theirs)
            };
            open.await.map_err(|error| {
                let name = this.names([node]);
                Failure::new(format!(
                    "node {name} cannot be reached: {}; see: dvs node ls",
                    reason(&error)
                ))
            })
        })
    }

    /// Goes through the control socket, where the connection waits until a new daemon has taken its containers over.
    async fn serve_tunnel(self: &Arc<Self>, connection: Connection) -> io::Result<()> {
        let path = self.daemon.upgrade().ok_or(io::ErrorKind::NotConnected)?.control_socket();
        tokio::net::UnixStream::connect(path).await.map(|control| self.splice(connection, control))
    }

    /// Copies between a connection and a local socket, for as long as the peer is a member.
    fn splice(self: &Arc<Self>, mut connection: Connection, mut ours: tokio::net::UnixStream) {
        let (this, node) = (Arc::clone(self), connection.node);
        self.spawn(Box::pin(async move {
            let removed = async {
                loop {
                    // Sleeps first, because the roster with a new member may still be on its way.
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    if !this.members().contains(&node) {
                        return;
                    }
                }
            };
            let both = copy_bidirectional_with_sizes(
                &mut connection.stream,
                &mut ours,
                TUNNEL_BUFFER,
                TUNNEL_BUFFER,
            );
            tokio::select! {
                () = removed => {}
                ended = both => log::trace!("tunnel with node {node}: {ended:?}"),
            }
        }));
    }

    fn answer_client(self: &Arc<Self>, space: Space, request: Vec<u8>) -> Reply {
        let this = Arc::clone(self);
        let answer = async move {
            let request: protocol::Request =
                decode(&request).map_err(|error| Error::Invalid(error.to_string()))?;
            request.check()?;
            this.forward(Call::Keys(space, request))
                .await
                .map_err(|failure| Error::Unavailable(failure.message))
        };
        Box::pin(async {
            answer.await.unwrap_or_else(|error| encode(&Err::<protocol::Reply, _>(error)))
        })
    }

    fn answer_peer(self: &Arc<Self>, from: u16, channel: Channel, request: Vec<u8>) -> Reply {
        let this = Arc::clone(self);
        if matches!(channel, Channel::Raft | Channel::Snapshot) {
            return Box::pin(async move {
                let Some(local) = this.local() else { return Vec::new() };
                local.replica.answer(request).await
            });
        }
        Box::pin(async move {
            let Some(envelope) = Envelope::decode(&request) else { return Vec::new() };
            this.note_generation(envelope.generation);
            let generation = this.generation();
            encode(&Response { generation, result: this.answer(from, envelope).await })
        })
    }

    /// Answers a call; `None` if it needs the leader and this host is not it.
    pub(super) async fn answer(self: &Arc<Self>, from: u16, envelope: Envelope) -> Option<Vec<u8>> {
        let local =
            self.local().filter(|local| local.replica.store().generation() == self.generation());
        if matches!(envelope.call, Call::Probe) {
            let probed = local.map(|local| Probed {
                is_leader: local.replica.leading_term().is_some(),
                position: local.replica.store().position(),
                voters: local.replica.view().voters.into_iter().map(node_of).collect(),
            });
            return Some(encode(&probed.unwrap_or_default()));
        }
        let local = local.filter(|_| envelope.generation == self.generation())?;
        local.replica.leading_term()?;
        self.lead(&local, from, envelope.id, envelope.call).await
    }
}

fn asynchronous(stream: UnixStream) -> io::Result<tokio::net::UnixStream> {
    stream.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(stream)
}
