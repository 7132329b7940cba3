//! Defers the shutdown of a real socket until it has the output of all placed programs that hold it.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, Weak};

use super::{Relay, SocketNote, Then};

/// The inodes of the real sockets, for other threads than the relay's.
#[derive(Default)]
pub(crate) struct Exported(Mutex<HashMap<u64, Weak<()>>>);

impl Exported {
    /// Lists a socket until the last of its tokens is dropped.
    pub(super) fn register(&self, inode: u64) -> Arc<()> {
        let mut all = self.0.lock().unwrap();
        all.retain(|_, token| token.strong_count() > 0);
        let token = all.get(&inode).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(inode, Arc::downgrade(&token));
        token
    }

    pub(crate) fn contains(&self, inode: u64) -> bool {
        self.0.lock().unwrap().get(&inode).is_some_and(|token| token.strong_count() > 0)
    }
}

impl Relay {
    /// Starts the shutdown of a real socket. False if no placed program holds it.
    pub(super) fn begin_shutdown(&mut self, inode: u64) -> bool {
        let shared = self.shared.get_mut(&inode).filter(|shared| !shared.reals.is_empty());
        let Some(shared) = shared else { return false };
        shared.shutdown.get_or_insert_default();
        self.changed.insert(inode);
        true
    }

    /// Shuts a socket down for writing after the output of placed programs, and then calls `then`.
    pub(crate) fn shut_down(&mut self, socket: &OwnedFd, inode: u64, then: Then) {
        if self.begin_shutdown(inode) {
            self.shared.entry(inode).or_default().shutdown.get_or_insert_default().push(then);
        } else {
            self.way.host.shut_down(socket);
        }
    }

    /// Advances the shutdown of a real socket, if one has begun.
    pub(super) fn continue_shutdown(&mut self, inode: u64, socket: Option<&OwnedFd>) {
        let shared = self.shared.get_mut(&inode).filter(|shared| shared.shutdown.is_some());
        let Some(shared) = shared else { return };
        let (can_request, mut is_complete) = (self.way.host.can_request_shutdown(), true);
        for stream in &shared.reals {
            let Some(real) = self.reals.get_mut(stream) else { continue };
            if can_request && real.request_shutdown() {
                self.way.post(&real.end, SocketNote::Shutdown);
            }
            is_complete &= real.is_flushed() && (real.has_ended_output() || !can_request);
        }
        let held = shared.reals.front().and_then(|it| self.reals.get(it)).map(|it| &it.end.fd);
        if is_complete && let Some(socket) = socket.or(held) {
            self.way.host.shut_down(socket);
            shared.shutdown = None;
        }
    }
}
