//! Posting in order without waiting: what does not go at once waits in a bounded queue.
//!
//! The DVK's `post` says `Busy` instead of blocking, and may not be waited for by a handler; the
//! carriers and personalities post from handlers and need every message to arrive, in order. So a
//! poster keeps what is too much and sends it from a thread, which starts with the first such message
//! and ends when there is none left. Each destination has its own, so that a slow one delays no other.

use crate::message_gate::MessageGate;
use dvs_dvk::{Address, CallError, Endpoint, Lane};
use std::collections::{HashMap, VecDeque};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Most bytes that wait for one destination on the bulk lane. Senders are held up by their own flow control long
/// before: this is the windows of all the connections that a node can have.
const MAX_BULK: usize = dvs_net::streams::MAX_STREAMS * dvs_net::streams::flow::WINDOW;
/// The same on the small lane: about a million messages.
const MAX_SMALL: usize = 128 << 20;
/// With so many waiting, what may be lost is.
const MAX_OFFERED: usize = 4 << 20;
/// Memory that a waiting message takes beside its bytes.
const OVERHEAD: usize = 64;

/// See the module.
pub(crate) struct Poster {
    endpoint: Endpoint,
    lane: Lane,
    gate: Option<Arc<MessageGate>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Only of those for which something waits or is being sent.
    queues: HashMap<Address, Queue>,
}

struct Waiting {
    body: Vec<u8>,
    /// See [`Poster::when_sent`].
    then: Vec<Box<dyn FnOnce() + Send>>,
    /// It has to wait for the gate.
    is_gated: bool,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    /// A thread sends what waits.
    sending: bool,
    /// The gate has delayed one of its messages.
    is_delayed: bool,
}

impl Poster {
    pub(crate) fn new(endpoint: Endpoint, lane: Lane) -> Arc<Self> {
        Poster::with_gate(endpoint, lane, None)
    }

    pub(crate) fn with_gate(
        endpoint: Endpoint,
        lane: Lane,
        gate: Option<Arc<MessageGate>>,
    ) -> Arc<Self> {
        Arc::new(Poster { endpoint, lane, gate, state: Mutex::default() })
    }

    fn is_gated(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.is_closed())
    }

    /// Whether a message may go straight to the endpoint, without passing the gate or overtaking others.
    pub(crate) fn can_bypass(&self, to: &Address) -> bool {
        !self.is_gated() && !self.state().queues.contains_key(to)
    }

    /// Blocks while the gate is closed, for a caller that uses the endpoint itself.
    pub(crate) fn pass_gate(&self) {
        self.gate.iter().filter(|gate| gate.is_closed()).for_each(|gate| gate.wait());
    }

    pub(crate) fn has_delayed_messages(&self) -> bool {
        self.state().queues.values().any(|queue| queue.is_delayed)
    }

    /// Holds clones of `waiter` until the messages that the gate has delayed so far are sent.
    pub(crate) fn hold_until_sent(&self, waiter: &Sender<()>) {
        let mut state = self.state();
        let delayed = state.queues.values_mut().filter(|queue| queue.is_delayed);
        for last in delayed.filter_map(|queue| queue.waiting.back_mut()) {
            let waiter = waiter.clone();
            last.then.push(Box::new(move || drop(waiter)));
        }
    }

    /// The endpoint that it posts from.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Posts after all that was posted before. It arrives unless one of the two endpoints ends.
    ///
    /// # Errors
    /// The destination is gone, or [`MAX_BULK`] or [`MAX_SMALL`] bytes wait for it.
    pub(crate) fn post(self: &Arc<Self>, to: &Address, body: Vec<u8>) -> Result<(), CallError> {
        let limit = if self.lane == Lane::Bulk { MAX_BULK } else { MAX_SMALL };
        self.post_below(limit, to, body).inspect_err(|error| {
            if matches!(error, CallError::Busy { .. }) {
                log::error!("a message to {to} is lost: {limit} bytes wait for it");
            }
        })
    }

    /// The same for what no flow control holds back, and may be lost.
    ///
    /// # Errors
    /// The destination is gone, or [`MAX_OFFERED`] bytes wait for it.
    pub(crate) fn offer(self: &Arc<Self>, to: &Address, body: Vec<u8>) -> Result<(), CallError> {
        self.post_below(MAX_OFFERED, to, body)
    }

    /// Does something when all that now waits for a destination has left the queue; at once if that is nothing.
    pub(crate) fn when_sent(&self, to: &Address, then: Box<dyn FnOnce() + Send>) {
        if let Some(last) = self.state().queues.get_mut(to).and_then(|it| it.waiting.back_mut()) {
            return last.then.push(then);
        }
        then();
    }

    fn post_below(
        self: &Arc<Self>,
        limit: usize,
        to: &Address,
        mut body: Vec<u8>,
    ) -> Result<(), CallError> {
        let is_gated = self.is_gated();
        let mut state = self.state();
        if !is_gated && !state.queues.contains_key(to) {
            // The lock is held, so that nobody overtakes.
            match self.endpoint.try_post_on(self.lane, to, body) {
                Ok(()) => return Ok(()),
                Err((CallError::Busy { .. }, back)) => body = back,
                Err((error, _)) => return Err(error),
            }
        }
        let queue = state.queues.entry(*to).or_default();
        self.start_sending(*to, queue);
        if queue.bytes >= limit {
            return Err(CallError::Busy { address: *to });
        }
        queue.bytes += body.len() + OVERHEAD;
        queue.is_delayed |= is_gated;
        queue.waiting.push_back(Waiting { body, then: Vec::new(), is_gated });
        Ok(())
    }

    fn start_sending(self: &Arc<Self>, to: Address, queue: &mut Queue) {
        if queue.sending {
            return;
        }
        let poster = Arc::clone(self);
        let spawned = std::thread::Builder::new()
            .name("poster".into())
            .spawn(move || poster.send_waiting(to));
        if let Err(error) = &spawned {
            log::error!(
                "messages to {to} wait for the next one, since there is no thread: {error}"
            );
        }
        queue.sending = spawned.is_ok();
    }

    fn send_waiting(&self, to: Address) {
        while let Some(Waiting { body, then, .. }) = self.next(to) {
            // A deadline would leave a gap. It is the links that give up a silent node.
            if let Err(error) = self.endpoint.post_within(self.lane, &to, body, Duration::MAX) {
                // The node is gone, which everybody concerned hears from the links.
                log::debug!("a message to {to} was not sent: {error}");
            }
            for work in then {
                work();
            }
        }
    }

    /// `None` ends the thread that asks.
    fn next(&self, to: Address) -> Option<Waiting> {
        let mut state = self.state();
        let waiting = &mut state.queues.get_mut(&to)?.waiting;
        if waiting.front().is_some_and(|first| first.is_gated) {
            // One wait serves all messages that were posted before it.
            waiting.iter_mut().for_each(|it| it.is_gated = false);
            drop(state);
            self.gate.iter().for_each(|gate| gate.wait());
            state = self.state();
        }
        let queue = state.queues.get_mut(&to)?;
        if queue.waiting.is_empty() {
            state.queues.remove(&to);
            return None;
        }
        queue.waiting.pop_front().inspect(|it| queue.bytes -= it.body.len() + OVERHEAD)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_dvk::{DcId, Node, NodeConfig};

    const LONG: Duration = Duration::from_secs(60);
    const MANY: u32 = 50_000;

    /// A poster with a long queue for the first of two endpoints.
    fn congested() -> (Node, Arc<Poster>, [Endpoint; 2]) {
        let node = Node::new(NodeConfig::new(1, [7; 16], 1));
        let dc = node.dc(DcId(4), 1);
        let [own, slow, other] = [(); 3].map(|()| dc.endpoint().unwrap());
        let poster = Poster::new(own, Lane::Bulk);
        for number in 0..MANY {
            poster.post(&slow.address(), number.to_le_bytes().into()).unwrap();
        }
        (node, poster, [slow, other])
    }

    #[test]
    fn a_slow_destination_loses_nothing_and_delays_no_other() {
        let (_node, poster, [slow, other]) = congested();
        poster.post(&other.address(), vec![7]).unwrap();
        assert_eq!(other.receive(LONG).unwrap().body, [7]);
        let (tell, sent) = std::sync::mpsc::channel();
        poster.when_sent(&slow.address(), Box::new(move || tell.send(()).unwrap()));
        assert!(sent.try_recv().is_err());
        for number in 0..MANY {
            assert_eq!(slow.receive(LONG).unwrap().body, number.to_le_bytes());
        }
        sent.recv_timeout(LONG).unwrap();
    }

    #[test]
    fn offers_are_refused_long_before_posts() {
        let (_node, poster, [slow, _]) = congested();
        poster.offer(&slow.address(), vec![0; MAX_OFFERED / 2]).unwrap();
        assert!(matches!(poster.offer(&slow.address(), vec![0]), Err(CallError::Busy { .. })));
        poster.post(&slow.address(), vec![0]).unwrap();
    }

    #[test]
    fn the_end_of_either_endpoint_ends_the_waiting() {
        for side in 0..2 {
            let (_node, poster, [slow, _]) = congested();
            [poster.endpoint(), &slow][side].close();
            let start = std::time::Instant::now();
            while !poster.state().queues.is_empty() {
                assert!(start.elapsed() < LONG, "messages still wait");
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
}
