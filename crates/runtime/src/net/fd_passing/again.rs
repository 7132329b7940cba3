//! Connections that are passed to this node once more.
//!
//! Two stand-ins of one connection could not be read at the same time, and `ssh` passes
//! one socket as input and, in the next message, as output. So who gets it again gets the same stand-in. No copy of that
//! is kept, which would hide its closing: it is taken from a program that has it.

use dvs_carry::Holders;
use dvs_net::streams::messages::StreamId;
use dvs_net::streams::{MAX_STREAMS, Streams};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A socket of another node: that node, and its `SO_COOKIE` there.
pub(super) type Origin = (u16, u64);

/// What has become of the stand-in of a socket.
pub(super) enum Earlier {
    None,
    /// It is in a message that nobody has received yet.
    OnItsWay,
    Held(OwnedFd),
}

/// The connections and inode numbers of stand-ins; at most twice as many as there can be connections.
#[derive(Default)]
pub(super) struct Received(Mutex<HashMap<Origin, (StreamId, u64)>>);

impl Received {
    pub(super) fn note(&self, streams: &Streams, origin: Origin, stream: StreamId, inode: u64) {
        let mut all = self.all();
        if all.len() >= 2 * MAX_STREAMS {
            all.retain(|_, (stream, _)| streams.may_be_written(*stream).is_some());
        }
        all.insert(origin, (stream, inode));
    }

    /// `launcher`: of whom all programs descend.
    pub(super) fn find(&self, streams: &Streams, origin: Origin, launcher: u32) -> Earlier {
        let Some((stream, inode)) = self.all().get(&origin).copied() else { return Earlier::None };
        match Holders::new(inode, launcher).copy() {
            Some(copy) => Earlier::Held(copy),
            None if streams.may_be_written(stream) == Some(true) => Earlier::OnItsWay,
            None => Earlier::None,
        }
    }

    fn all(&self) -> MutexGuard<'_, HashMap<Origin, (StreamId, u64)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
