//! Received messages, and the right to answer them.

use crate::core::exchange::REGISTRY;
use crate::core::frame::Status;
use crate::core::inbox::{MessageKind, ReplyToken, Taken};
use crate::core::life::is_process;
use crate::ids::Address;
use crate::port::Answers;
use std::sync::Arc;

/// A message that was received.
#[derive(Debug)]
pub struct Message {
    /// Who sent it; vouched for by the DVK.
    pub source: Address,
    /// How it was sent.
    pub kind: MessageKind,
    /// Its content.
    pub body: Vec<u8>,
    /// The bits of a notification; 0 otherwise.
    pub bits: u64,
    reply: Option<ReplyTo>,
}

impl Message {
    pub(crate) fn new(answers: Arc<dyn Answers>, taken: Taken) -> Self {
        let Taken { source, kind, body, bits, reply } = taken;
        let reply = reply.map(|token| ReplyTo::new(answers, token));
        Message { source, kind, body, bits, reply }
    }

    /// A message that no exchange has seen.
    #[inline]
    pub(crate) fn handed(
        source: Address,
        kind: MessageKind,
        body: Vec<u8>,
        reply: Option<ReplyTo>,
    ) -> Self {
        Message { source, kind, body, bits: 0, reply }
    }

    /// Whether this says that the endpoint, which stood by for a name, has it from now on (see
    /// [`crate::Dc::stand_by`]). Nobody but the container's registry can send it.
    #[must_use]
    #[doc(hidden)]
    pub fn is_promotion(&self) -> bool {
        self.kind == MessageKind::Notify
            && self.source.number == REGISTRY
            && !is_process(self.source.incarnation)
    }

    /// Answers a call. Does nothing for other kinds, or when it was answered already.
    #[inline]
    pub fn reply(mut self, body: Vec<u8>) {
        if let Some(reply) = &mut self.reply {
            reply.answer(Ok(body));
        }
    }

    /// Takes the right to answer out, for another thread or a later time.
    #[doc(hidden)]
    pub fn take_reply(&mut self) -> Option<ReplyTo> {
        self.reply.take()
    }
}

/// The right to answer one call. Dropped without an answer, the caller hears
/// [`CallError::Dropped`].
pub struct ReplyTo {
    /// None: answered already.
    open: Option<(Arc<dyn Answers>, ReplyToken)>,
}

impl ReplyTo {
    pub(crate) fn new(answers: Arc<dyn Answers>, token: ReplyToken) -> Self {
        ReplyTo { open: Some((answers, token)) }
    }

    pub(crate) fn token(&self) -> Option<ReplyToken> {
        self.open.as_ref().map(|(_, token)| *token)
    }

    pub(crate) fn take_token(&mut self) -> Option<ReplyToken> {
        self.open.take().map(|(_, token)| token)
    }

    /// Answers. Never blocks; a caller that is gone, or waits no longer, is no error. An answer
    /// that is too long reaches the caller as [`CallError::TooLarge`].
    pub fn reply(mut self, body: Vec<u8>) {
        self.answer(Ok(body));
    }

    /// Who waits for it.
    #[must_use]
    pub fn caller(&self) -> Option<Address> {
        self.open.as_ref().map(|(_, token)| token.caller)
    }

    #[inline]
    fn answer(&mut self, answer: Result<Vec<u8>, Status>) {
        if let Some((answers, token)) = self.open.take() {
            answers.answer(token, answer);
        }
    }
}

impl Drop for ReplyTo {
    #[inline]
    fn drop(&mut self) {
        self.answer(Err(Status::Dropped));
    }
}

impl std::fmt::Debug for ReplyTo {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("ReplyTo").field(&self.caller()).finish()
    }
}
