//! The daemon's side of what an endpoint of a process sends. It keeps no message and no answer: what has no room is
//! refused, and the process asks again ([`super::outbox`]).

use super::{Body, MAX_CALLS, Sent, encode};
use crate::core::exchange::{REGISTRY, SERVICE};
use crate::core::inbox::MessageKind;
use crate::deliver::Waiter;
use crate::endpoint::Endpoint;
use crate::error::CallError;
use crate::ids::Address;
use crate::message::ReplyTo;
use crate::port::Outgoing;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// The calls of one endpoint whose ends its process awaits, by the process's numbers.
#[derive(Default)]
pub(super) struct Calls(Mutex<HashMap<u64, Call>>);

struct Call {
    reply: ReplyTo,
    /// Its number at the exchange, once it is sent.
    id: Option<u64>,
}

impl Calls {
    pub(super) fn expect(&self, endpoint: Address, number: u64, reply: ReplyTo) {
        let mut calls = self.0.lock().unwrap();
        if calls.len() < MAX_CALLS && !calls.contains_key(&number) {
            calls.insert(number, Call { reply, id: None });
            return;
        }
        drop(calls);
        reply.reply(encode(&Err::<Body, _>(CallError::Busy { address: endpoint })));
    }

    /// A call is awaited no more. Its number at the exchange, if it was sent.
    pub(super) fn remove(&self, number: u64) -> Option<u64> {
        self.take(number)?.id
    }

    fn take(&self, number: u64) -> Option<Call> {
        self.0.lock().unwrap().remove(&number)
    }

    pub(super) fn send(
        self: &Arc<Self>,
        from: &Endpoint,
        to: Address,
        what: Sent,
    ) -> Result<(), CallError> {
        // The source is an address of the daemon's, and these believe whatever a daemon says.
        if matches!(to.number, SERVICE | REGISTRY) {
            return Err(CallError::Denied { address: to });
        }
        let (number, rendezvous, lane, body, wait) = match what {
            Sent::Post { lane, body } => return from.post_on(lane, &to, body.0),
            Sent::Bits(bits) => return from.notify(&to, bits),
            Sent::Call { number, rendezvous, lane, body, wait } => {
                (number, rendezvous, lane, body.0, wait)
            }
        };
        if self.0.lock().unwrap().get(&number).is_none_or(|call| call.id.is_some()) {
            // It was given up meanwhile.
            return Ok(());
        }
        let calls = Arc::clone(self);
        let waiter = Waiter::Callback(Box::new(move |result| {
            if let Some(call) = calls.take(number) {
                call.reply.reply(encode(&result.map(Body)));
            }
        }));
        let kind = if rendezvous { MessageKind::Send } else { MessageKind::Call };
        let deadline = from.port().now().saturating_add(wait);
        let begun = from.port().begin(Outgoing { to, kind, lane, body, deadline }, Some(waiter));
        let id = begun.map_err(|refused| refused.error)?;
        if let Some(call) = self.0.lock().unwrap().get_mut(&number) {
            call.id = Some(id);
        }
        Ok(())
    }
}
