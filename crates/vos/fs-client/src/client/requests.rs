//! The way of an operation: answered on this node where that can be, else by the server, alone or with others in one
//! round trip; and what its reply teaches.

use super::{Answer, Client, OWN};
use crate::cache::Mark;
use crate::settle::settle;
use crate::transport::TransportError;
use dvs_fs::messages::{Credentials, Handle, InodeId, Operation, Outcome, Reply, Request};
use std::sync::atomic::Ordering;

/// Most operations of one round trip; less than the replies that the server keeps, and a link's window.
pub(crate) const MAX_TOGETHER: usize = 256;

/// In [`Client::perform_all`]: the file that the operation before opens.
pub(crate) const JUST_OPENED: Handle = Handle(0);

impl Client {
    /// Does an operation and waits for its answer.
    ///
    /// # Errors
    /// errno, positive: the server's, or `EIO` when it cannot be reached.
    pub fn perform(&self, credentials: Credentials, operation: Operation) -> Result<Answer, i32> {
        if let Some(answer) = self.gathered(&operation)? {
            return Ok(answer);
        }
        if matches!(operation, Operation::Read { inode, .. } if !self.mapped.uses_token(inode))
            && let Some(data) =
                self.read_ahead(&operation).or_else(|| self.read_by_digest(credentials, &operation))
        {
            return Ok(self.answer_here(Outcome::Data(data)));
        }
        self.perform_at_server(credentials, operation)
    }

    /// As [`Client::perform`], past the data that this node has.
    pub(crate) fn perform_at_server(
        &self,
        credentials: Credentials,
        operation: Operation,
    ) -> Result<Answer, i32> {
        if let Some(answer) = self.open_and_read(credentials, &operation) {
            return Ok(answer);
        }
        self.perform_as(self.open_number(), credentials, operation)
            .inspect(|it| self.found(&it.outcome))
    }

    /// As [`Client::perform`], for an operation that may wait long: [`Client::cancel`] takes the
    /// sequence number, which [`Client::open_number`] gave.
    ///
    /// # Errors
    /// errno, positive.
    pub fn perform_as(
        &self,
        sequence: u64,
        credentials: Credentials,
        operation: Operation,
    ) -> Result<Answer, i32> {
        self.perform_unlocking((), sequence, credentials, operation)
    }

    /// As [`Client::perform_as`], and drops `guard` before the wait for the server. What is changed here from then on is
    /// known to be newer than the reply.
    pub(crate) fn perform_unlocking<Guard>(
        &self,
        guard: Guard,
        sequence: u64,
        credentials: Credentials,
        mut operation: Operation,
    ) -> Result<Answer, i32> {
        if let Some(answer) = self.answer_for_server(credentials, &mut operation).transpose() {
            self.close_number(sequence);
            return answer;
        }
        let sent = (self.mark(), self.now());
        drop(guard);
        let reply = self.exchange(sequence, credentials, &operation);
        self.take_reply(credentials, &operation, sent, reply)
    }

    /// Does up to [`MAX_TOGETHER`] operations in one round trip. None may depend on another, except that a read of a file
    /// or directory may name [`JUST_OPENED`]; it then fails where the opening has to wait.
    pub(crate) fn perform_all(
        &self,
        credentials: Credentials,
        operations: Vec<Operation>,
    ) -> Vec<Result<Answer, i32>> {
        debug_assert!(operations.len() <= MAX_TOGETHER);
        let mut answers = Vec::with_capacity(operations.len());
        let mut asked: Vec<(usize, u64, Operation)> = Vec::new();
        for mut operation in operations {
            let here = self.answer_on_this_node(credentials, &mut operation).transpose();
            if here.is_none() {
                if let Operation::Read { handle, .. } | Operation::ReadDirectory { handle, .. } =
                    &mut operation
                    && let (JUST_OPENED, Some((_, opening, _))) = (*handle, asked.last())
                {
                    *handle = Handle::promised_by(*opening);
                }
                asked.push((answers.len(), self.open_number(), operation));
            }
            answers.push(here.unwrap_or(Err(libc::EIO)));
        }
        let sent = (self.mark(), self.now());
        let requests =
            asked.iter().map(|(_, number, it)| self.request(*number, credentials, it.clone()));
        let is_needless = asked.is_empty() || self.is_gone();
        let replies =
            if is_needless { Vec::new() } else { self.transport.call_all(requests.collect()) };
        for ((index, sequence, operation), reply) in asked.iter().zip(replies) {
            let reply = match reply {
                Ok(reply) if reply.sequence == *sequence => Ok(reply),
                _ => self.send(*sequence, credentials, operation),
            };
            let answer = self.take_reply(credentials, operation, sent, reply);
            answers[*index] = answer.inspect(|it| self.found(&it.outcome));
        }
        // Only now, since the server knows a promised handle by the reply that it keeps.
        asked.iter().for_each(|(_, sequence, _)| self.close_number(*sequence));
        answers
    }

    /// Closes a file that has no locks. Where many are closed in a row, they go to the server together a moment later.
    pub(crate) fn close_unlocked(
        &self,
        credentials: Credentials,
        inode: InodeId,
        handle: Handle,
    ) -> Result<(), i32> {
        let mut release = Operation::Release { inode, handle, owner: None };
        // Who watches is to hear of a closing before its consequences.
        let may_wait = self.is_remote() && !self.watching.elsewhere.load(Ordering::Relaxed);
        if !may_wait || !self.queue.closes_many() {
            return self.perform(credentials, release).map(drop);
        }
        if self.answer_on_this_node(credentials, &mut release)?.is_none()
            && let Operation::Release { handle, .. } = release
        {
            self.close_later(inode, handle);
        }
        Ok(())
    }

    fn answer_on_this_node(
        &self,
        credentials: Credentials,
        operation: &mut Operation,
    ) -> Result<Option<Answer>, i32> {
        match self.gathered(operation)? {
            None => self.answer_for_server(credentials, operation),
            answer => Ok(answer),
        }
    }

    /// Answers what the server need not hear of now. `None`: it is to be asked, and the operation has its handles.
    fn answer_for_server(
        &self,
        credentials: Credentials,
        operation: &mut Operation,
    ) -> Result<Option<Answer>, i32> {
        if !self.open_deferred(operation)? {
            return Ok(Some(self.answer_here(Outcome::Done)));
        }
        let (mark, now) = (self.mark(), self.now());
        let Some(reply) = self.answer_leased(credentials, operation) else {
            return self.refuse_lost(operation).map(|()| None);
        };
        let answer = settle(&mut self.cache(), mark, (now, self.now()), operation, reply)?;
        self.gather(credentials, operation, &answer.outcome, mark);
        Ok(Some(answer))
    }

    fn take_reply(
        &self,
        credentials: Credentials,
        operation: &Operation,
        (mark, sent): (Mark, u64),
        reply: Result<Reply, TransportError>,
    ) -> Result<Answer, i32> {
        let reply = reply.unwrap_or_else(|_| Reply::new(0, Err(libc::EIO)));
        let answer = settle(&mut self.cache(), mark, (sent, self.now()), operation, reply);
        self.note_for_leases(operation, answer.is_ok());
        let answer = answer?;
        self.gather(credentials, operation, &answer.outcome, mark);
        self.lease_after(operation);
        Ok(answer)
    }

    /// The first read of a file or directory whose opening was put off, in one round trip with that. `None`: it is
    /// something else, or has to be asked by itself.
    fn open_and_read(&self, credentials: Credentials, operation: &Operation) -> Option<Answer> {
        let (Operation::Read { inode, handle, .. }
        | Operation::ReadDirectory { inode, handle, .. }) = *operation
        else {
            return None;
        };
        let file = self.is_remote().then(|| self.deferred.lock().unwrap().get(handle))??;
        let mut opened = Some(file.opened.lock().unwrap()).filter(|opened| opened.is_none())?;
        let mut read = operation.clone();
        crate::deferred::handles(&mut read)
            .into_iter()
            .flatten()
            .for_each(|(_, it)| *it = JUST_OPENED);
        let open = Operation::Open { inode, flags: file.flags };
        let mut answers = self.perform_all(credentials, vec![open, read]).into_iter();
        let Outcome::Opened { handle, .. } = answers.next()?.ok()?.outcome else { return None };
        *opened = Some(handle);
        answers.next()?.ok()
    }

    pub(super) fn post(&self, operation: Operation) {
        if self.is_gone() {
            return;
        }
        let sequence = self.open_number();
        let request = self.request(sequence, OWN, operation);
        self.transport.post(request);
        // Closed only now, so that no request can say "answered" and overtake it.
        self.numbering.lock().unwrap().close(sequence);
    }

    fn request(&self, sequence: u64, credentials: Credentials, operation: Operation) -> Request {
        let answered = self.numbering.lock().unwrap().answered();
        Request { client: self.id, sequence, answered, credentials, operation }
    }

    /// Sends a request until it is answered or given up; its number is closed afterwards.
    pub(crate) fn exchange(
        &self,
        sequence: u64,
        credentials: Credentials,
        operation: &Operation,
    ) -> Result<Reply, TransportError> {
        let result = self.send(sequence, credentials, operation);
        self.numbering.lock().unwrap().close(sequence);
        result
    }

    fn send(
        &self,
        sequence: u64,
        credentials: Credentials,
        operation: &Operation,
    ) -> Result<Reply, TransportError> {
        let mut pause = self.options.first_pause;
        for attempt in 1..=self.options.attempts.max(1) {
            if self.is_gone() {
                return Err(TransportError::Gone);
            }
            match self.transport.call(self.request(sequence, credentials, operation.clone())) {
                Ok(reply) if reply.sequence == sequence => return Ok(reply),
                // Not the answer to this: a transport that does that cannot be relied on.
                Ok(_) => return Ok(Reply::new(sequence, Err(libc::EIO))),
                Err(TransportError::Gone) => {
                    self.gone.store(true, Ordering::Relaxed);
                    return Err(TransportError::Gone);
                }
                Err(TransportError::Lost) if attempt < self.options.attempts => {
                    std::thread::sleep(pause);
                    pause = pause.saturating_mul(2);
                }
                Err(TransportError::Lost) => {}
            }
        }
        Err(TransportError::Lost)
    }
}
