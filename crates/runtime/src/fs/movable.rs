//! A file-system server that moves between nodes while its clients ([`crate::transport::connect_files`]) go on.
//!
//! Three things become still, in this order: notices are held back, since an endpoint that is frozen sends nothing;
//! the endpoint is frozen, so that requests wait; the server ends what is at its tree. Then the server's state goes
//! along with the notices that were not sent, the calls that were not answered, and where the clients are.

use super::pending_calls::Asked;
use crate::messages::{decode, encode};
use crate::send_queue::{Hold, Poster};
use crate::transport::Clients;
use dvs_dvk::{Address, Dc, Endpoint, MoveError, Moving, NodeId, Ticket};
use dvs_fs::messages::ClientId;
use dvs_fs::state::StateError;
use dvs_fs::{Arriving, FileServer, Notifier, Still, SystemClock, TreeConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// What the DVK knows these endpoints as.
const KIND: &str = "fs";
/// Longest wait of each of a move's four steps. Together they stay below the time after which a client is fenced
/// whose answer to a recall waits at the frozen endpoint.
const STEP: Duration = Duration::from_millis(dvs_fs::core::FENCE_AFTER / 5);

/// Why the server did not move. It goes on where it was, except for [`MoveError::Gone`].
#[derive(Debug, thiserror::Error)]
pub enum FilesMoveError {
    /// Its endpoint did not.
    #[error("the file-system server did not move: {0}")]
    Endpoint(#[from] MoveError),
    /// Its state cannot be sent.
    #[error(transparent)]
    State(#[from] StateError),
}

#[derive(Serialize, Deserialize)]
struct Luggage {
    #[serde(with = "serde_bytes")]
    server: Vec<u8>,
    clients: BTreeMap<ClientId, Address>,
    calls: Vec<(Asked, Ticket)>,
    notices: Vec<(Address, Vec<u8>)>,
}

/// A file-system server at its endpoint on this node. Dropped, it ends, unless it has moved.
pub struct MovableFiles {
    endpoint: Endpoint,
    server: Arc<FileServer>,
    clients: Arc<Clients>,
    poster: Arc<Poster>,
}

/// How a node takes a server that comes.
pub trait FilesWelcome: Send + Sync + 'static {
    /// Where the tree is, if it is one of the host.
    fn tree(&self) -> Option<&TreeConfig>;
    /// The server is here and answers. It is to be told of the nodes that were lost while it came.
    fn arrived(&self, files: MovableFiles);
    /// The client of a node did not obey a recall in time: its programs must be ended.
    fn fenced(&self, node: u16);
}

/// A server that is about to move. Dropped, it goes on where it is.
#[must_use = "the server goes on where it is when this is dropped"]
pub struct MovingFiles<'a> {
    files: &'a MovableFiles,
    still: Still<'a>,
    moving: Moving<'a>,
    notices: Hold,
}

impl MovableFiles {
    /// Serves at an endpoint what `make` makes. `fenced`: see [`FilesWelcome::fenced`].
    ///
    /// # Errors
    /// Those of `make`.
    pub fn start<E>(
        endpoint: Endpoint,
        fenced: impl Fn(u16) + Send + Sync + 'static,
        make: impl FnOnce(Arc<dyn Notifier>) -> Result<FileServer, E>,
    ) -> Result<MovableFiles, E> {
        let clients = Arc::<Clients>::default();
        clients.on_fenced(Box::new(fenced));
        let server = make(Arc::clone(&clients) as _)?;
        Ok(MovableFiles::serve(endpoint, server, clients))
    }

    fn serve(endpoint: Endpoint, server: FileServer, clients: Arc<Clients>) -> MovableFiles {
        let poster = Arc::clone(clients.post_from(endpoint.clone()));
        let server = Arc::new(server);
        let weak = (Arc::downgrade(&server), Arc::downgrade(&clients));
        endpoint.set_handler(move |message| {
            if let (Some(server), Some(clients)) = (weak.0.upgrade(), weak.1.upgrade()) {
                clients.answer(&server, message);
            }
        });
        MovableFiles { endpoint, server, clients, poster }
    }

    /// The container's server may move to this node.
    pub fn welcome(dc: &Dc, welcome: Arc<dyn FilesWelcome>) {
        // Only an attached process can be refused.
        let _ = dc.welcome(KIND, move |state| {
            let Luggage { server, clients: addresses, calls, notices } = decode(&state)?;
            let server = Arriving::read(&server, welcome.tree()).map_err(|it| it.to_string())?;
            let clients = Arc::<Clients>::default();
            if !addresses.into_iter().all(|(client, address)| clients.heard(client, address)) {
                return Err("the file-system server has clients that cannot be".into());
            }
            let (welcome, told) = (Arc::clone(&welcome), Arc::clone(&welcome));
            clients.on_fenced(Box::new(move |node| told.fenced(node)));
            Ok(move |endpoint: Endpoint| {
                let poster = clients.post_from(endpoint.clone());
                for (to, notice) in notices {
                    if let Err(error) = poster.post(&to, notice) {
                        log::debug!("a notice for {to} was not sent: {error}");
                    }
                }
                let sinks = calls.into_iter().filter_map(|(asked, ticket)| {
                    Some((asked, clients.askers.sink(asked, endpoint.redeem(ticket)?)))
                });
                let server = server.serve(Arc::new(SystemClock), Arc::clone(&clients) as _, sinks);
                welcome.arrived(MovableFiles::serve(endpoint, server, clients));
            })
        });
    }

    /// How much the server holds.
    #[must_use]
    pub fn load(&self) -> dvs_fs::core::Load {
        self.server.load()
    }

    /// A node is gone, and its clients with it.
    pub fn node_lost(&self, node: u16) {
        for client in self.clients.addresses().into_keys().filter(|client| client.node == node) {
            self.server.client_gone(client);
        }
        // Only now: a state that is taken meanwhile must not have a session whose client is unknown.
        self.clients.forget_node(node);
    }

    /// Starts a move: from now on requests wait. Commit or roll back at once.
    ///
    /// # Errors
    /// Something did not come to rest.
    pub fn start_move(&self) -> Result<MovingFiles<'_>, FilesMoveError> {
        let notices = self.poster.hold(STEP).ok_or(MoveError::NotStill)?;
        let moving = self.endpoint.start_move(STEP)?;
        let still = self.server.hold_still(STEP)?;
        Ok(MovingFiles { files: self, still, moving, notices })
    }
}

impl MovingFiles<'_> {
    /// The server goes on where it is.
    pub fn rollback(self) {}

    /// The server goes on at a node that [welcomes](MovableFiles::welcome) it.
    ///
    /// # Errors
    /// See [`FilesMoveError`].
    pub fn commit(self, to: impl Into<NodeId>) -> Result<(), FilesMoveError> {
        let clients = &self.files.clients;
        let luggage = Luggage {
            server: self.still.state()?,
            clients: clients.addresses(),
            calls: clients.askers.tickets(),
            notices: self.notices.waiting(),
        };
        let moved = self.moving.commit(to, KIND, encode(&luggage), STEP);
        if moved.is_ok() {
            clients.askers.forget();
        }
        if matches!(moved, Ok(()) | Err(MoveError::Gone)) {
            self.still.depart();
            self.notices.forget();
        }
        Ok(moved?)
    }
}
