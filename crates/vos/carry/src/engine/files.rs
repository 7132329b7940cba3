//! Home's side of shared descriptions: requests from away, done by workers or, for locks, by a thread
//! that may wait.

use std::fs::File;
use std::sync::{Arc, Weak};

use super::loans::Loan;
use super::locks::{DescriptionLock, Waiter};
use super::{Effects, Engine, State};
use crate::description::{self, SharedDescription};
use crate::messages::{
    CarryMessage, DescriptionId, DescriptionOperation, DescriptionOutcome, FileAttributes,
    ProgramKey, SEEK_SHARED,
};

/// A description kept for another node.
pub(super) struct Description {
    pub(super) to: u16,
    pub(super) program: ProgramKey,
    pub(super) file: Arc<File>,
    pub(super) lock: Arc<DescriptionLock>,
    /// See [`super::foreign`].
    pub(super) origin: Option<Arc<SharedDescription>>,
    /// Of its offset.
    pub(super) loan: Option<Loan>,
}

/// A request that waits for a lock.
#[derive(Clone)]
pub(super) struct Waiting {
    lock: Arc<DescriptionLock>,
    waiter: Arc<Waiter>,
}

impl State {
    /// A duplicate of a description that is kept for another node.
    pub(crate) fn home_file_of(&self, number: DescriptionId) -> Option<std::os::fd::OwnedFd> {
        Some(self.home.descriptions.get(&number)?.file.try_clone().ok()?.into())
    }

    /// The status flags of a regular file that is relayed from here.
    pub(crate) fn home_file_flags(&self, number: DescriptionId) -> Option<i32> {
        let file = &self.home.descriptions.get(&number)?.file;
        dvs_sys::descriptor::status_flags(std::os::fd::AsFd::as_fd(file)).ok()
    }

    pub(super) fn home_describe(
        &mut self,
        from: u16,
        request: u64,
        number: DescriptionId,
        operation: DescriptionOperation,
        engine: Weak<Engine>,
        effects: &mut Effects,
    ) {
        if self.home_has_reader(from, number) {
            self.home_reader_asked((from, request), number, operation, &engine, effects);
            return;
        }
        let found = self.home.descriptions.get_mut(&number).filter(|found| found.to == from);
        let Some(found) = found else {
            let result = Err(libc::EBADF);
            effects.post(from, CarryMessage::DescriptionReply { request, result });
            return;
        };
        let (file, lock) = (Arc::clone(&found.file), Arc::clone(&found.lock));
        if let DescriptionOperation::Lock { operation } = operation
            && operation & (libc::LOCK_NB | libc::LOCK_UN) == 0
        {
            self.home_lock((from, request), file, &lock, operation, engine, effects);
            return;
        }
        let origin = found.origin.clone();
        // Answers EAGAIN if it is dropped undone, because no worker has room for it.
        let answer = Answer { engine, to: from, request, result: Err(libc::EAGAIN) };
        match operation {
            DescriptionOperation::BorrowOffset => return found.lend(number, answer, effects),
            DescriptionOperation::ReturnOffset { position } => {
                return found.take_back(position, answer, effects);
            }
            _ => {}
        }
        effects.jobs.push(Box::new(move || {
            let Some(engine) = answer.engine.upgrade() else { return };
            use DescriptionOperation::{Attributes, Lock, Seek, Truncate, WriteAside};
            let result = match (operation, origin) {
                (Lock { operation }, _) => {
                    lock.now(&file, operation).map(|()| DescriptionOutcome::Done)
                }
                (Seek { offset, whence }, _) if whence & SEEK_SHARED != 0 => engine.seek_for_peer(
                    &file,
                    offset.cast_signed(),
                    (whence & !SEEK_SHARED).cast_signed(),
                ),
                (
                    asked @ (Attributes | Seek { .. } | Truncate { .. } | WriteAside { .. }),
                    Some(origin),
                ) => origin.call(asked),
                (other, _) => description::perform(&file, other, &|file| engine.attributes(file)),
            };
            drop(file);
            answer.finish(result);
        }));
    }

    /// Waits for a lock in a thread of its own.
    fn home_lock(
        &mut self,
        (from, request): (u16, u64),
        file: Arc<File>,
        lock: &Arc<DescriptionLock>,
        operation: i32,
        engine: Weak<Engine>,
        effects: &mut Effects,
    ) {
        let mut answer = Answer { engine, to: from, request, result: Err(libc::ENOLCK) };
        if self.home.waiting_locks.len() >= description::MAX_LOCK_WAITERS {
            effects.callbacks.push(Box::new(move || drop(answer)));
            return;
        }
        let waiting = Waiting { lock: Arc::clone(lock), waiter: Arc::new(lock.begin()) };
        self.home.waiting_locks.insert((from, request), waiting.clone());
        effects.callbacks.push(Box::new(move || {
            let inside = waiting.clone();
            let started = std::thread::Builder::new().name("carry-lock".into()).spawn(move || {
                if let Some(engine) = answer.engine.upgrade() {
                    engine.config.enter();
                }
                match inside.lock.wait(&inside.waiter, &file, operation) {
                    Some(result) => answer.result = result.map(|()| DescriptionOutcome::Done),
                    None => answer.forget(),
                }
                drop(file);
                drop(answer);
            });
            if started.is_err() {
                // The answer was dropped with the thread's work and has said ENOLCK.
                waiting.lock.give_up(&waiting.waiter);
            }
        }));
    }

    pub(super) fn home_describe_cancelled(
        &mut self,
        from: u16,
        request: u64,
        effects: &mut Effects,
    ) {
        if self.home_read_cancelled(from, request, effects) {
            return;
        }
        if let Some(waiting) = self.home.waiting_locks.get(&(from, request))
            && waiting.lock.give_up(&waiting.waiter)
        {
            let result = Err(libc::EINTR);
            effects.post(from, CarryMessage::DescriptionReply { request, result });
        }
    }

    pub(super) fn home_description_dropped(
        &mut self,
        from: u16,
        number: DescriptionId,
        engine: Weak<Engine>,
        effects: &mut Effects,
    ) {
        if self.home.descriptions.get(&number).is_some_and(|found| found.to == from) {
            self.home_close_description(number, engine, effects);
        } else if self.home_has_reader(from, number) {
            self.home_reader_closed(number, effects);
        }
    }
}

/// The reply to one request, sent when the job ends or is dropped.
pub(super) struct Answer {
    pub(super) engine: Weak<Engine>,
    to: u16,
    request: u64,
    result: Result<DescriptionOutcome, i32>,
}

impl Answer {
    /// The request was answered by somebody else.
    fn forget(&mut self) {
        if let Some(engine) = std::mem::take(&mut self.engine).upgrade() {
            engine.locked(|state, _| {
                state.home.waiting_locks.remove(&(self.to, self.request));
            });
        }
    }

    pub(super) fn finish(mut self, result: Result<DescriptionOutcome, i32>) {
        self.result = result;
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(engine) = self.engine.upgrade() {
            let result = std::mem::replace(&mut self.result, Err(libc::EIO));
            engine.reply(self.to, self.request, result);
        }
    }
}

impl Engine {
    /// `fstat` with the owner as the DC has it.
    fn attributes(&self, file: &File) -> Result<FileAttributes, i32> {
        let found = crate::classify::attributes(file).map_err(|error| error.errno)?;
        Ok(self.config.inside(found))
    }
}
