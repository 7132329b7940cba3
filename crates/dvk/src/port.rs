//! What an endpoint needs of the exchange that it lives at ([`crate::here`]). Everything else of the
//! primitives is built on it.

use crate::core::exchange::{EndpointStatistics, Manage};
use crate::core::frame::Status;
use crate::core::inbox::{From, MessageKind, ReplyToken};
use crate::deliver::{Handler, Slot, Waiter};
use crate::error::CallError;
use crate::here::Here;
use crate::hosted::guest::Hosted;
use crate::ids::{Address, Lane, NodeId};
use crate::message::Message;
use crate::node::Shared;
use crate::region::{Access, RegionAddress};
use dvs_sys::memory::SharedMemory;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

/// A message that is to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) to: Address,
    pub(crate) kind: MessageKind,
    pub(crate) lane: Lane,
    pub(crate) body: Vec<u8>,
    /// When a call or send is given up, on the port's clock.
    pub(crate) deadline: u64,
}

/// A message that was not taken, to be tried again.
pub(crate) struct Refused {
    pub(crate) error: CallError,
    pub(crate) outgoing: Outgoing,
    pub(crate) waiter: Option<Waiter>,
}

/// What came of [`Port::call_directly`].
pub(crate) enum Handoff {
    /// The answer is in the request's place.
    Answered,
    /// It was sent, and is a call of this number now that has no deadline yet.
    Waits(u64, Arc<Slot<Result<Vec<u8>, CallError>>>),
    /// Nothing was sent.
    Declined,
}

/// Something that another thread completes.
pub(crate) trait Completion: Sync {
    fn is_complete(&self) -> bool;
    /// Blocks until it is complete.
    fn block(&self);
    /// The link that will complete it, if it is an answer that comes by one.
    fn comes_by(&self) -> Option<(NodeId, Lane)> {
        None
    }
    /// Whom to wake when it is complete, instead of whom was named before.
    fn tell(&self, waker: &Waker);
}

/// One endpoint on its carrier.
pub(crate) trait Port: Send + Sync {
    fn address(&self) -> Address;

    /// The node, or the part of one, that this process is.
    fn shared(&self) -> &Arc<Shared>;

    /// Nanoseconds of the port's clock.
    fn now(&self) -> u64;

    /// Sends; never blocks. A number for [`Port::cancel`] if there is a waiter.
    #[allow(clippy::result_large_err)] // the message goes back to be tried again
    fn begin(&self, outgoing: Outgoing, waiter: Option<Waiter>) -> Result<u64, Refused>;

    /// Sends a call or send by the shortest way, if there is one, and waits a moment for its end.
    fn call_directly(&self, _: MessageKind, _: Lane, _: &Address, _body: &mut Vec<u8>) -> Handoff {
        Handoff::Declined
    }

    /// Takes a message that has come, or waits a moment for one that comes by that way.
    fn receive_directly(&self, _: &From) -> Option<Message> {
        None
    }

    /// Waits until a refused message may fit; returns early now and then.
    fn wait_for_room(&self, deadline: u64);

    fn notify(&self, to: &Address, bits: u64) -> Result<(), CallError>;

    /// Receives. The number of a wait that can be cancelled, if it waits.
    fn receive(&self, from: From, deadline: u64, waiter: Waiter) -> Option<u64>;

    /// Ends a wait, whose waiter hears so.
    fn cancel(&self, id: u64);

    /// Blocks until something that this port completes is there. `long` is called when that takes
    /// longer than somebody needs who answers at once; maybe more than once.
    fn block(&self, on: &dyn Completion, long: &mut dyn FnMut());

    /// Whether a wait may be begun without a deadline (`u64::MAX`) and get it by [`Port::limit`] when
    /// it takes long: to read the clock and to note a deadline costs as much as the message.
    fn limits_later(&self) -> bool {
        false
    }

    /// Says when a wait that was begun without a deadline is given up.
    fn limit(&self, _id: u64, _deadline: u64) {}

    /// Something is waited for without a thread that blocks.
    fn attend(&self);

    fn set_handler(&self, handler: Box<Handler>);

    /// Does something to an endpoint that this one may manage.
    fn manage(&self, of: &Address, what: Manage, timeout: Duration) -> Result<(), CallError>;

    /// The DVK's own endpoint at the node.
    fn service(&self) -> Address;

    /// Shares new memory.
    fn share(&self, length: usize) -> Result<(Arc<SharedMemory>, RegionAddress), CallError>;

    fn grant(&self, region: &RegionAddress, to: &Address, access: Access) -> Result<(), CallError>;

    fn unshare(&self, region: &RegionAddress);

    /// The memory of a region, if this process has it and the endpoint may copy from and to it.
    fn mapped(&self, _: &RegionAddress) -> Option<Arc<SharedMemory>> {
        None
    }

    /// Gets the memory of a region that the endpoint may map. Without it the daemon goes on copying.
    fn map(&self, _: &RegionAddress) {}

    fn statistics(&self) -> Option<EndpointStatistics>;

    /// The endpoint ends.
    fn end(&self);

    /// The endpoint itself, where it can move: in the node's own process.
    fn here(&self) -> Option<&Here> {
        None
    }

    /// The endpoint itself, where it can move because its process's daemon has it.
    fn hosted(&self) -> Option<&Hosted> {
        None
    }
}

/// Where answers to received calls go.
pub(crate) trait Answers: Send + Sync {
    fn answer(self: Arc<Self>, token: ReplyToken, answer: Result<Vec<u8>, Status>);
}

/// The deadline that a wait begins with, and the time that is left to be set by [`Port::limit`].
pub(crate) fn begins(port: &dyn Port, timeout: Duration) -> (u64, Option<Duration>) {
    if port.limits_later() {
        (u64::MAX, Some(timeout))
    } else {
        (deadline(port.now(), timeout), None)
    }
}

/// A deadline on a clock.
pub(crate) fn deadline(now: u64, timeout: Duration) -> u64 {
    now.saturating_add(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX))
}

/// The end of a wait that begins now, also of one for ever.
pub(crate) fn after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(Duration::from_nanos(u64::MAX))
}
