//! The lock state of a journaled mount that passes locks to the server. The server journals the locks themselves.
//!
//! A lock request may leave its seat, because it can wait without bound. The successor runs it again, unless its
//! result is known: the program may have released that lock since.

use super::serve::{Answer, Session};
use dvs_fs::messages::LockOwner;
use dvs_journal::Journal;
use dvs_journal::store::Key;
use dvs_sys::fuse::reply::Body;
use dvs_sys::fuse::{Device, Request};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

// The journal's kinds.
const REQUEST: u32 = 22;
const OWNERS: u32 = 23;

#[derive(Debug, Serialize, Deserialize)]
enum LockRequest {
    /// The number of its seat, and its bytes.
    Running(usize, Vec<u8>),
    /// With this errno, or 0.
    Finished(i32),
}

/// The lock requests that a predecessor has not answered.
pub(super) struct LeftRequests(Vec<(Key, LockRequest)>);

impl LeftRequests {
    pub(super) fn take(journal: &Journal) -> LeftRequests {
        LeftRequests(journal.take(REQUEST))
    }

    pub(super) fn contains(&self, unique: u64) -> bool {
        self.0.iter().any(|(key, _)| key.first == unique)
    }

    /// `devices` are those of the seats. Only the one that has read a request accepts its reply.
    pub(super) fn resume(self, session: &Arc<Session>, devices: &[Arc<Device>]) {
        for (Key { first: unique, .. }, request) in self.0 {
            let errno = match request {
                LockRequest::Finished(errno) => errno,
                LockRequest::Running(seat, bytes) => {
                    let left = devices.get(seat).zip(Request::decode(&bytes, false));
                    let served = left.map(|(device, request)| {
                        session.serve(device, (request, None), &mut Body::new(), |_| ())
                    });
                    match served.unwrap_or(Err(libc::ENOLCK)) {
                        Ok(Answer::Later) => continue,
                        served => served.err().unwrap_or(0),
                    }
                }
            };
            for device in devices {
                let _ = device.reply(unique, errno, &[]);
            }
            session.forget_lock_request(unique);
        }
    }
}

impl Session {
    fn journal(&self) -> Option<&Journal> {
        self.lasting.as_ref().filter(|_| self.forwards_locks()).map(|it| &*it.journal)
    }

    pub(super) fn note_lock_request(&self, unique: u64, seat: usize, bytes: &[u8]) {
        if let Some(journal) = self.journal() {
            journal.put(Key::new(REQUEST, unique), &LockRequest::Running(seat, bytes.to_vec()));
        }
    }

    /// Called before the reply.
    pub(super) fn note_lock_result(&self, unique: u64, errno: i32) {
        if let Some(journal) = self.journal() {
            journal.put(Key::new(REQUEST, unique), &LockRequest::Finished(errno));
        }
    }

    /// Called after the reply.
    pub(super) fn forget_lock_request(&self, unique: u64) {
        self.journal().inspect(|journal| journal.remove(Key::new(REQUEST, unique)));
    }

    /// Journals the owners whose record locks end with an open file. `None`: it is released.
    pub(super) fn note_lock_owners(&self, handle: u64, node: Option<u64>) {
        let Some(journal) = self.journal() else { return };
        let key = Key::new(OWNERS, handle);
        match node {
            Some(node) => self.owners.with(handle, |owners| journal.put(key, &(node, owners))),
            None => journal.remove(key),
        }
    }

    pub(super) fn adopt_lock_owners(&self, journal: &Journal) {
        for (key, (node, owners)) in journal.take::<(u64, Vec<LockOwner>)>(OWNERS) {
            let _ = self.node(node, |node| node.locked = true);
            for owner in owners {
                // A node's id is the number of its object.
                let _ = self.owners.locks(key.first, node, owner);
            }
        }
    }
}
