//! The process's side of what a movable endpoint sends.
//!
//! Only the daemon knows whether a destination has room, and who sends must not wait for its word. So messages wait
//! here, in a line for each destination, and a thread gives the daemon the first of each until it is taken: order is
//! kept, and a receiver that stalls holds up its own line only.

use super::guest::Daemon;
use super::{Body, HostRequest, MAX_CALLS, Sent, encode};
use crate::attach::hub::LINGER;
use crate::core::inbox::{MessageKind, WINDOW_BYTES, WINDOW_MESSAGES};
use crate::deliver::{Waiter, in_handler};
use crate::error::{CallError, MoveError};
use crate::ids::{Address, Lane};
use crate::port::{Outgoing, Port, Refused};
use crate::service::ServiceRequest;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Most destinations for which something waits, and most whose errors are yet to be told.
const MAX_LINES: usize = 256;
/// When no destination has room they are tried again after this time.
const AGAIN: Duration = Duration::from_millis(2);
/// The thread ends after so long without a message.
const IDLE: Duration = Duration::from_millis(100);

pub(super) struct Outbox {
    daemon: Arc<Daemon>,
    endpoint: Address,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: BTreeMap<Address, Line>,
    /// Who waits for each call, and the number of the question by which its end comes.
    calls: HashMap<u64, (Waiter, Option<u64>)>,
    /// Why a post was not sent: told with the next message there.
    failed: HashMap<Address, CallError>,
    has_thread: bool,
    /// The endpoint is about to move.
    frozen: bool,
    /// When it was closed.
    closed: Option<Instant>,
    /// The daemon was told of that, or what is left has no room: whoever closes waits no longer.
    settled: bool,
}

/// As long as a window of the exchange at most.
#[derive(Default)]
struct Line {
    /// Each with its number if it is a call.
    messages: VecDeque<(Outgoing, Option<u64>)>,
    bytes: usize,
    bits: Option<u64>,
}

/// One of the [`MAX_CALLS`] of a process. They share one window to the daemon with the questions that send them, and
/// must not fill it.
struct Counted(Arc<Daemon>);

impl Counted {
    fn new(daemon: &Arc<Daemon>) -> Option<Counted> {
        let before = daemon.dc.shared.hub.as_ref()?.awaiting.fetch_add(1, Ordering::Relaxed);
        Some(Counted(Arc::clone(daemon))).filter(|_| before < MAX_CALLS as u64)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        if let Some(hub) = &self.0.dc.shared.hub {
            hub.awaiting.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Outbox {
    pub(super) fn new(daemon: Arc<Daemon>, endpoint: Address) -> Arc<Outbox> {
        Arc::new(Outbox { daemon, endpoint, state: Mutex::default(), changed: Condvar::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// The line to a destination, with a thread that will look at it.
    fn line<'a>(
        self: &Arc<Self>,
        state: &'a mut State,
        to: &Address,
    ) -> Result<&'a mut Line, CallError> {
        let busy = CallError::Busy { address: *to };
        if state.closed.is_some() {
            return Err(CallError::Closed);
        }
        if let Some(error) = state.failed.remove(to) {
            return Err(error);
        }
        if state.frozen || (state.lines.len() >= MAX_LINES && !state.lines.contains_key(to)) {
            return Err(busy);
        }
        if !state.has_thread {
            let this = Arc::clone(self);
            let thread = std::thread::Builder::new().name("dvk-outbox".into());
            thread.spawn(move || this.run()).map_err(|_| busy)?;
            state.has_thread = true;
        }
        if let Some(hub) = self.daemon.dc.shared.hub.as_ref().filter(|_| state.lines.is_empty()) {
            hub.owing.fetch_add(1, Ordering::AcqRel);
        }
        self.changed.notify_all();
        Ok(state.lines.entry(*to).or_default())
    }

    pub(super) fn notify(self: &Arc<Self>, to: &Address, bits: u64) -> Result<(), CallError> {
        *self.line(&mut self.state(), to)?.bits.get_or_insert(0) |= bits;
        Ok(())
    }

    /// See [`Port::begin`].
    #[allow(clippy::result_large_err)] // the message goes back to be tried again
    pub(super) fn begin(
        self: &Arc<Self>,
        outgoing: Outgoing,
        waiter: Option<Waiter>,
    ) -> Result<u64, Refused> {
        let Some(waiter) = waiter else {
            return self.push(outgoing, None).map(|()| 0);
        };
        let (number, to) = (self.daemon.dc.shared.connection_number(), outgoing.to);
        let busy = CallError::Busy { address: to };
        self.state().calls.insert(number, (waiter, None));
        let begun = match self.await_end(number, to, outgoing.deadline) {
            Ok(()) => self.push(outgoing, Some(number)),
            Err(CallError::Busy { .. }) => Err(Refused { error: busy, outgoing, waiter: None }),
            Err(error) => Err(Refused { error, outgoing, waiter: None }),
        };
        let Err(refused) = begun else { return Ok(number) };
        // Without a waiter it has ended meanwhile, and that was told.
        self.take_call(number).map_or(Ok(number), |it| Err(Refused { waiter: Some(it), ..refused }))
    }

    #[allow(clippy::result_large_err)] // as above
    fn push(self: &Arc<Self>, outgoing: Outgoing, number: Option<u64>) -> Result<(), Refused> {
        let error = match self.line(&mut self.state(), &outgoing.to) {
            Ok(line) if line.messages.len() < WINDOW_MESSAGES && line.bytes < WINDOW_BYTES => {
                line.bytes += outgoing.body.len();
                line.messages.push_back((outgoing, number));
                return Ok(());
            }
            Ok(_) => CallError::Busy { address: outgoing.to },
            Err(error) => error,
        };
        Err(Refused { error, outgoing, waiter: None })
    }

    /// Asks the daemon for the end of a call. Deadline and cancellation are those of this question.
    fn await_end(
        self: &Arc<Self>,
        number: u64,
        to: Address,
        deadline: u64,
    ) -> Result<(), CallError> {
        let (this, endpoint, client) = (Arc::clone(self), self.endpoint, &self.daemon.client);
        let counted = Counted::new(&self.daemon).ok_or(CallError::Busy { address: to })?;
        let then = move |answer: Result<Vec<u8>, CallError>| {
            drop(counted);
            if answer.is_err() {
                this.daemon.tell(
                    HostRequest::Cancel { endpoint, number },
                    u64::MAX,
                    Box::new(drop),
                );
            }
            let result: Result<Body, CallError> = match answer {
                Ok(answer) => postcard::from_bytes(&answer).unwrap_or(Err(CallError::Malformed)),
                Err(CallError::TimedOut { .. }) => Err(CallError::TimedOut { address: to }),
                Err(CallError::Cancelled { .. }) => Err(CallError::Cancelled { address: to }),
                Err(error) => Err(error),
            };
            let call = this.state().calls.remove(&number);
            if let Some((waiter, _)) = call {
                waiter.finish(result.map(|body| body.0));
            }
        };
        let body = encode(&ServiceRequest::Host(HostRequest::Await { endpoint, number }));
        let (kind, lane) = (MessageKind::Call, Lane::Small);
        let question = Outgoing { to: client.service(), kind, lane, body, deadline };
        client.attend();
        let asked = client.begin(question, Some(Waiter::Callback(Box::new(then))));
        let id = asked.map_err(|refused| refused.error)?;
        if let Some(call) = self.state().calls.get_mut(&number) {
            call.1 = Some(id);
        }
        Ok(())
    }

    /// Ends a call without a word to who waits for it.
    fn take_call(&self, number: u64) -> Option<Waiter> {
        let (waiter, id) = self.state().calls.remove(&number)?;
        if let Some(id) = id {
            self.daemon.client.cancel(id);
        }
        Some(waiter)
    }

    /// False: there is no such call.
    pub(super) fn cancel(&self, number: u64) -> bool {
        let id = self.state().calls.get(&number).and_then(|(_, id)| *id);
        id.inspect(|id| self.daemon.client.cancel(*id)).is_some()
    }

    /// Takes nothing more, and waits until the daemon has all.
    pub(super) fn freeze(&self, timeout: Duration) -> Result<(), MoveError> {
        let mut state = self.state();
        if std::mem::replace(&mut state.frozen, true) {
            return Err(MoveError::NotMovable);
        }
        state =
            self.changed.wait_timeout_while(state, timeout, |it| !it.lines.is_empty()).unwrap().0;
        state.frozen = state.lines.is_empty();
        if state.frozen { Ok(()) } else { Err(MoveError::NotStill) }
    }

    pub(super) fn thaw(&self) {
        self.state().frozen = false;
    }

    /// The endpoint ends: its calls at once, and itself behind what it has posted. That is waited for, since the
    /// process may exit next, or bind the name again.
    pub(super) fn close(&self) {
        let mut state = self.state();
        state.closed = Some(Instant::now());
        let (is_empty, calls) =
            (state.lines.is_empty(), Vec::from_iter(state.calls.keys().copied()));
        drop(state);
        for waiter in calls.into_iter().filter_map(|number| self.take_call(number)) {
            waiter.finish(Err(CallError::Closed));
        }
        if is_empty {
            self.tell_closed();
        } else if !in_handler() {
            drop(self.changed.wait_timeout_while(self.state(), LINGER, |it| !it.settled));
        }
    }

    fn tell_closed(&self) {
        self.daemon.tell(HostRequest::Close { endpoint: self.endpoint }, u64::MAX, Box::new(drop));
        self.state().settled = true;
    }

    fn run(&self) {
        loop {
            let waited =
                self.changed.wait_timeout_while(self.state(), IDLE, |it| it.lines.is_empty());
            let mut state = waited.unwrap().0;
            if state.lines.is_empty() {
                state.has_thread = false;
                return;
            }
            let destinations = Vec::from_iter(state.lines.keys().copied());
            drop(state);
            let sent = destinations.iter().filter(|to| self.send_next(to)).count();
            let mut state = self.state();
            let is_over = sent == 0 && state.closed.is_some_and(|at| at.elapsed() > LINGER);
            state.lines.retain(|_, it| !is_over && (it.bits.is_some() || !it.messages.is_empty()));
            let (is_empty, is_closed) = (state.lines.is_empty(), state.closed.is_some());
            state.settled |= is_closed && !is_empty && sent == 0;
            drop(state);
            if is_empty {
                if is_closed {
                    self.tell_closed();
                }
                if let Some(hub) = &self.daemon.dc.shared.hub {
                    hub.owing.fetch_sub(1, Ordering::AcqRel);
                }
                self.changed.notify_all();
            } else if sent == 0 {
                self.changed.notify_all();
                std::thread::sleep(AGAIN);
            }
        }
    }

    /// Gives the daemon the next of a line. False: the destination has no room.
    fn send_next(&self, to: &Address) -> bool {
        let mut state = self.state();
        let Some(line) = state.lines.get_mut(to) else { return true };
        let bits = line.bits.take();
        let what = match (bits, line.messages.front()) {
            (Some(bits), _) => Sent::Bits(bits),
            (None, Some((Outgoing { kind, lane, body, deadline, .. }, number))) => {
                let (lane, body) = (*lane, Body(body.clone()));
                let wait = deadline.saturating_sub(self.daemon.client.now());
                let rendezvous = *kind == MessageKind::Send;
                match *number {
                    Some(number) => Sent::Call { number, rendezvous, lane, body, wait },
                    None => Sent::Post { lane, body },
                }
            }
            (None, None) => return true,
        };
        drop(state);
        let request = HostRequest::Send { endpoint: self.endpoint, to: *to, what };
        let result: Result<(), CallError> =
            self.daemon.ask(request, Duration::MAX).and_then(|taken| taken);
        let mut state = self.state();
        let Some(line) = state.lines.get_mut(to) else { return true };
        if matches!(result, Err(CallError::Busy { .. })) {
            if let Some(bits) = bits {
                *line.bits.get_or_insert(0) |= bits;
            }
            return false;
        }
        let sent = if bits.is_none() { line.messages.pop_front() } else { None };
        line.bytes -= sent.as_ref().map_or(0, |(outgoing, _)| outgoing.body.len());
        let Err(error) = result else { return true };
        if let Some((_, Some(number))) = sent {
            drop(state);
            if let Some(waiter) = self.take_call(number) {
                waiter.finish(Err(error));
            }
        } else if state.failed.len() < MAX_LINES {
            state.failed.insert(*to, error);
        }
        true
    }
}
