//! Record locks and `flock`, decided at the server.

use super::convert;
use super::serve::{Answer, Served, Session};
use dvs_fs::messages::{
    Credentials, InodeId, LockFamily, LockKind, LockOwner, LockRange, Operation as Ask, Outcome,
};
use dvs_sys::fuse::abi::flag;
use dvs_sys::fuse::reply::Body;
use dvs_sys::fuse::request::LockArguments;
use dvs_sys::fuse::{Device, Header};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// Pause between two cancellations of one request, doubled with each: a cancellation may overtake
/// the request that it is for, and is then not heeded.
const CANCEL_PAUSE: Duration = Duration::from_millis(5);
/// The pause grows up to this.
const MAX_CANCEL_PAUSE: Duration = Duration::from_millis(500);
/// Between two attempts of who may not wait at the server, see [`crate::MAX_WAITING_LOCKS`].
const RETRY_PAUSE: Duration = Duration::from_millis(250);

impl Session {
    pub(super) fn test_lock(&self, h: &Header, given: &LockArguments, body: &mut Body) -> Served {
        let inode = self.inode(h.node)?;
        let handle = self.tree_handle(h, inode, given.handle)?;
        let lock = convert::lock_range(&given.lock).ok_or(libc::EINVAL)?;
        let lock = LockRange { pid: self.migration_mark(h), ..lock };
        let operation = Ask::TestLock { inode, handle, owner: LockOwner(given.owner), lock };
        let mut outcome = self.client.perform(convert::credentials(h), operation.clone())?.outcome;
        if matches!(outcome, Outcome::Lock(Some(_))) {
            self.client.tell(&Ask::SettleLocks { inode });
            outcome = self.client.perform(convert::credentials(h), operation)?.outcome;
        }
        match outcome {
            Outcome::Lock(conflict) => {
                let here =
                    |lock: LockRange| LockRange { pid: self.hooks.pid_here(lock.pid), ..lock };
                body.lock(&convert::file_lock(conflict.map(here)));
                Ok(Answer::Body)
            }
            _ => Err(libc::EIO),
        }
    }

    pub(super) fn set_lock(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        given: &LockArguments,
        wait: bool,
    ) -> Served {
        let lock = convert::lock_range(&given.lock).ok_or(libc::EINVAL)?;
        let flock = given.flags & flag::LK_FLOCK != 0;
        if lock.kind == LockKind::Unlock {
            self.hooks.unlocking(h.pid, given.handle);
        } else {
            self.hooks.locking(h.pid, given.handle);
        }
        if flock && let Some(file) = self.attached.get(given.handle) {
            return self.flock_attached(device, h, file, lock.kind, wait);
        }
        let inode = self.inode(h.node)?;
        let handle = self.tree_handle(h, inode, given.handle)?;
        let settle = || self.releases.settle(device);
        self.reused_owners.register(inode.number, given.handle, LockOwner(given.owner), settle);
        if flock {
            self.node(h.node, |node| node.was_ever_flocked = true)?;
        } else {
            self.node(h.node, |node| node.locked = true)?;
            self.owners.locks(given.handle, inode.number, LockOwner(given.owner))?;
            self.note_lock_owners(given.handle, Some(h.node));
        }
        let family = if flock { LockFamily::Flock } else { LockFamily::Record };
        let lock = match lock.kind {
            _ if flock => LockRange { start: 0, end: u64::MAX, pid: 0, ..lock },
            LockKind::Unlock => lock,
            _ => LockRange { pid: self.hooks.pid_for_others(lock.pid), ..lock },
        };
        let lock = LockRange { pid: lock.pid | self.migration_mark(h), ..lock };
        let wait = wait && lock.kind != LockKind::Unlock;
        let owner = LockOwner(given.owner);
        let operation = Ask::SetLock { inode, handle, owner, family, lock, wait };
        let (credentials, unique) = (convert::credentials(h), h.unique);
        // A journaled mount has few seats, and none while it is taken over. The reply can wait for requests that need one.
        let seat = self.keeps.get().and_then(|_| self.seated_locks.take());
        if !wait && (self.lasting.is_none() || seat.is_some()) {
            return self.try_lock(credentials, inode, operation).map(|()| Answer::Body);
        }
        let session = Arc::clone(self);
        self.later(device, h, libc::ENOLCK, move || {
            let attempt = Ask::SetLock { inode, handle, owner, family, lock, wait: false };
            let result = if wait {
                session.await_lock((credentials, unique), operation, &attempt)
            } else {
                session.try_lock(credentials, inode, attempt)
            };
            session.note_lock_result(unique, result.err().unwrap_or(0));
            result.map(|()| Vec::new())
        })
    }

    fn try_lock(&self, credentials: Credentials, inode: InodeId, attempt: Ask) -> Result<(), i32> {
        match self.client.perform(credentials, attempt.clone()) {
            Err(libc::EAGAIN) => {
                self.client.tell(&Ask::SettleLocks { inode });
                self.client.perform(credentials, attempt).map(drop)
            }
            result => result.map(drop),
        }
    }

    /// Waits at the server with `operation`, or repeats `attempt` while too many requests wait there.
    fn await_lock(
        self: &Arc<Self>,
        (credentials, unique): (Credentials, u64),
        operation: Ask,
        attempt: &Ask,
    ) -> Result<(), i32> {
        let _place = loop {
            if let Some(place) = self.waiting_locks.take() {
                break place;
            }
            match self.client.perform(credentials, attempt.clone()) {
                Err(libc::EAGAIN) => self.pause(unique)?,
                done => return done.map(drop),
            }
        };
        let sequence = self.client.open_number();
        let cancellation = Arc::new(Cancellation::default());
        let cancel = {
            let (session, cancellation) = (Arc::clone(self), Arc::clone(&cancellation));
            Arc::new(move || cancellation.start(&session, sequence))
        };
        let result = if self.interrupts.wait(unique, cancel) {
            self.client.perform_as(sequence, credentials, operation)
        } else {
            self.client.close_number(sequence);
            Err(libc::EINTR)
        };
        cancellation.answered();
        result.map(drop)
    }

    fn migration_mark(&self, h: &Header) -> u32 {
        if self.hooks.transfers_locks(h.pid) { dvs_fs::core::locks::MIGRATING } else { 0 }
    }

    /// Between two attempts of a request; `EINTR` if it is interrupted.
    fn pause(&self, unique: u64) -> Result<(), i32> {
        let (interrupt, interrupted) = std::sync::mpsc::channel();
        let waits = self.interrupts.wait(
            unique,
            Arc::new(move || {
                let _ = interrupt.send(());
            }),
        );
        if waits && interrupted.recv_timeout(RETRY_PAUSE).is_err() {
            Ok(())
        } else {
            Err(libc::EINTR)
        }
    }

    /// Does something that may wait, on a thread of its own, and answers there; with `refusal` when
    /// too much waits already.
    pub(super) fn later(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        refusal: i32,
        work: impl FnOnce() -> Result<Vec<u8>, i32> + Send + 'static,
    ) -> Served {
        let (session, device, unique) = (Arc::clone(self), Arc::clone(device), h.unique);
        let place = self.waiting.take().ok_or(refusal)?;
        self.interrupts.enter(unique);
        let taken = self.waiters.run(move || {
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work))
                .unwrap_or(Err(libc::EIO));
            session.interrupts.leave(unique);
            drop(place);
            // Fails only when nobody waits for the answer any more.
            let _ = match result {
                Ok(data) => device.reply(unique, 0, &data),
                Err(errno) => device.reply(unique, errno, &[]),
            };
            session.forget_lock_request(unique);
        });
        if taken.is_err() {
            self.interrupts.leave(unique);
            return Err(refusal);
        }
        Ok(Answer::Later)
    }
}

/// Cancels one request again and again until it is answered.
#[derive(Default)]
struct Cancellation {
    answered: Mutex<bool>,
    changed: Condvar,
}

impl Cancellation {
    fn start(self: &Arc<Self>, session: &Arc<Session>, sequence: u64) {
        let (this, client) = (Arc::clone(self), Arc::clone(&session.client));
        // As many as requests that wait, which are bounded; if no thread is left, once is tried.
        client.cancel(sequence);
        let _ = std::thread::Builder::new()
            .name("fs-cancel".into())
            .stack_size(64 << 10)
            .spawn(move || this.run(&client, sequence));
    }

    fn run(&self, client: &crate::client::Client, sequence: u64) {
        let mut pause = CANCEL_PAUSE;
        let mut answered = self.answered.lock().unwrap();
        loop {
            answered = self.changed.wait_timeout(answered, pause).unwrap().0;
            if *answered || client.is_gone() {
                return;
            }
            client.cancel(sequence);
            pause = (pause * 2).min(MAX_CANCEL_PAUSE);
        }
    }

    fn answered(&self) {
        *self.answered.lock().unwrap() = true;
        self.changed.notify_all();
    }
}
