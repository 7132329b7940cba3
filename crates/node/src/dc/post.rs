//! Posting in order without waiting: what does not go at once waits in a bounded queue.
//!
//! The DVK's `post` says `Busy` instead of blocking, and may not be waited for by a handler; the
//! carriers and personalities post from handlers and need every message to arrive, in order. So a
//! poster keeps what is too much and sends it from a thread of its own, which starts with the first
//! such message and ends when there is none left.

use dvs_dvk::{Address, CallError, Endpoint, Lane};
use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

/// Most messages that wait.
pub(crate) const MAX_WAITING: usize = 16_384;
/// How long one message may wait for room at its destination.
const PATIENCE: Duration = Duration::from_secs(30);

/// See the module.
pub(crate) struct Poster {
    endpoint: Endpoint,
    lane: Lane,
    state: Mutex<State>,
    /// The thread has ended.
    idle: Condvar,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<(Address, Vec<u8>)>,
    /// A thread sends what waits.
    sending: bool,
    /// See [`Hold`].
    held: bool,
}

/// While this lives nothing is sent, and what is posted waits: for an endpoint that may move.
pub(crate) struct Hold(Arc<Poster>);

impl Poster {
    pub(crate) fn new(endpoint: Endpoint, lane: Lane) -> Arc<Self> {
        Arc::new(Poster { endpoint, lane, state: Mutex::default(), idle: Condvar::new() })
    }

    /// The endpoint that it posts from.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Posts after all that was posted before.
    ///
    /// # Errors
    /// The destination is gone, or [`MAX_WAITING`] messages wait.
    pub(crate) fn post(self: &Arc<Self>, to: &Address, mut body: Vec<u8>) -> Result<(), CallError> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.waiting.is_empty() && !state.sending && !state.held {
            // The lock is held, so that nobody overtakes.
            match self.endpoint.try_post_on(self.lane, to, body) {
                Ok(()) => return Ok(()),
                Err((CallError::Busy { .. }, back)) => body = back,
                Err((error, _)) => return Err(error),
            }
        }
        if state.waiting.len() >= MAX_WAITING {
            return Err(CallError::Busy { address: *to });
        }
        state.waiting.push_back((*to, body));
        if self.start_sending(&mut state) { Ok(()) } else { Err(CallError::Busy { address: *to }) }
    }

    /// False: there is no thread for it.
    fn start_sending(self: &Arc<Self>, state: &mut State) -> bool {
        if state.sending || state.held || state.waiting.is_empty() {
            return true;
        }
        let poster = Arc::clone(self);
        let spawned =
            std::thread::Builder::new().name("poster".into()).spawn(move || poster.send_waiting());
        if let Err(error) = &spawned {
            log::error!("no thread for waiting messages: {error}");
        }
        state.sending = spawned.is_ok();
        state.sending
    }

    /// `None`: a message did not find room in time, or there is a hold already.
    pub(crate) fn hold(self: &Arc<Self>, timeout: Duration) -> Option<Hold> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut state.held, true) {
            return None;
        }
        let waited = self.idle.wait_timeout_while(state, timeout, |state| state.sending);
        let is_idle = waited.is_ok_and(|(state, _)| !state.sending);
        // One that is not given out ends at once.
        Some(Hold(Arc::clone(self))).filter(|_| is_idle)
    }

    fn send_waiting(&self) {
        loop {
            let next = {
                let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
                let next = if state.held { None } else { state.waiting.pop_front() };
                state.sending = next.is_some();
                next
            };
            let Some((to, body)) = next else { return self.idle.notify_all() };
            if let Err(error) = self.endpoint.post_within(self.lane, &to, body, PATIENCE) {
                // The node is gone, which everybody concerned hears from the links.
                log::debug!("a message to {to} was not sent: {error}");
            }
        }
    }
}

impl Hold {
    /// What waits, in order.
    pub(crate) fn waiting(&self) -> Vec<(Address, Vec<u8>)> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner).waiting.clone().into()
    }

    /// That is sent from elsewhere.
    pub(crate) fn forget(self) {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner).waiting.clear();
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.held = false;
        self.0.start_sending(&mut state);
    }
}
