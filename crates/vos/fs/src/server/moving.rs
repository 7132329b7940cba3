//! A server that goes on at another node: [`Still`] here, [`Arriving`] there.
//!
//! Clients notice nothing: sessions, leases, locks, handles, waiting requests and kept replies go along, and so does
//! the server's incarnation. Its time stands still on the way, so a lease ends later for it than for the client,
//! never earlier.

use super::{Clock, FileServer, Notifier, ReplySink, lock, step, watch};
use crate::config::TreeConfig;
use crate::core::{Core, Event};
use crate::messages::{ClientId, Time};
use crate::state::{self, MAX_STATE, PackedTree, StateError, require};
use crate::tree::host::HostTree;
use crate::tree::memory::MemoryTree;
use crate::tree::{Outside, Tree};
use serde_bytes::ByteBuf;
use std::sync::{Arc, RwLockWriteGuard, TryLockError};
use std::time::{Duration, Instant};

/// Whether the operations at the tree have ended is looked at this often.
const LOOK: Duration = Duration::from_micros(100);

/// A server that does nothing by itself. Dropped, it goes on.
#[derive(Debug)]
pub struct Still<'a> {
    server: &'a FileServer,
    departed: RwLockWriteGuard<'a, bool>,
}

impl FileServer {
    /// Waits until no operation is at the tree, and stops the server's timer. The caller gives it no request from
    /// before this call until it knows that the server stays; [`FileServer::client_gone`] waits.
    ///
    /// # Errors
    /// [`StateError::NotStill`].
    pub fn hold_still(&self, timeout: Duration) -> Result<Still<'_>, StateError> {
        let start = Instant::now();
        loop {
            // Never waited for: a step may cause another one on its thread.
            let departed = match self.shared.departed.try_write() {
                Ok(departed) => Some(departed),
                Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
                Err(TryLockError::WouldBlock) => None,
            };
            if let Some(departed) = departed.filter(|_| self.pool.is_idle()) {
                return Ok(Still { server: self, departed });
            }
            if start.elapsed() >= timeout {
                return Err(StateError::NotStill);
            }
            std::thread::sleep(LOOK);
        }
    }
}

impl Still<'_> {
    /// All that [`Arriving::read`] needs.
    ///
    /// # Errors
    /// [`StateError::Stays`], [`StateError::TooLong`].
    pub fn state(&self) -> Result<Vec<u8>, StateError> {
        let shared = &self.server.shared;
        let core = ByteBuf::from(lock(&shared.core).to_bytes(shared.clock.monotonic()));
        let state = state::encode(&(core, shared.tree.pack()?));
        if state.len() > MAX_STATE { Err(StateError::TooLong(state.len())) } else { Ok(state) }
    }

    /// Another server has taken over: this one does nothing ever again.
    pub fn depart(mut self) {
        *self.departed = true;
        lock(&self.server.shared.timer).ended = true;
        self.server.host.iter().for_each(|tree| tree.release_host_locks(|_, _| true));
    }
}

/// A server that has come, and does nothing yet.
pub struct Arriving {
    core: Core,
    now: u64,
    tree: Arc<dyn Tree>,
    host: Option<Arc<HostTree>>,
    missed: Outside,
}

impl Arriving {
    /// Reads and checks a state, whose old server is still. `config`: that of its tree, if that is one of the host.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn read(state: &[u8], config: Option<&TreeConfig>) -> Result<Arriving, StateError> {
        let (core, tree): (ByteBuf, PackedTree) = state::decode(state)?;
        let (core, now) = Core::from_bytes(&core)?;
        require(core.load().operations.0 == 0, "operations are at the tree")?;
        match tree {
            PackedTree::Memory(bytes) => {
                let tree = Arc::new(MemoryTree::from_bytes(&bytes)?);
                Ok(Arriving { core, now, tree, host: None, missed: Outside::default() })
            }
            PackedTree::Host(bytes) => {
                let none = || StateError::Elsewhere("no folders were named for it".into());
                let (tree, missed) = HostTree::from_bytes(&bytes, config.ok_or_else(none)?)?;
                let tree = Arc::new(tree);
                Ok(Arriving { core, now, tree: Arc::clone(&tree) as _, host: Some(tree), missed })
            }
        }
    }

    /// Goes on, when it is certain that the old server does not. `sinks` take the replies to the requests that
    /// waited there, by client and sequence number.
    ///
    /// # Panics
    /// When no thread can be started.
    #[must_use]
    pub fn serve(
        self,
        clock: Arc<dyn Clock>,
        notifier: Arc<dyn Notifier>,
        sinks: impl IntoIterator<Item = ((ClientId, u64), ReplySink)>,
    ) -> FileServer {
        let Arriving { mut core, now, tree, host, missed } = self;
        core.lose_host_locks();
        tree.watch_for(&core.watched());
        let clock = Arc::new(Continued { ahead: now.wrapping_sub(clock.monotonic()), clock });
        let mut server = FileServer::with_core(core, tree, clock, notifier);
        server.host = host;
        lock(&server.shared.sinks).extend(sinks);
        // Any step tells the timer what is due.
        step(&server.shared, &server.pool, Event::Outside(missed));
        watch(&server.shared, &server.pool);
        server
    }
}

impl std::fmt::Debug for Arriving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Arriving").field("load", &self.core.load()).finish_non_exhaustive()
    }
}

/// The old server's time, going on by this node's clock.
struct Continued {
    clock: Arc<dyn Clock>,
    /// Milliseconds, modulo 2^64.
    ahead: u64,
}

impl Clock for Continued {
    fn monotonic(&self) -> u64 {
        self.clock.monotonic().wrapping_add(self.ahead)
    }

    fn real(&self) -> Time {
        self.clock.real()
    }
}
