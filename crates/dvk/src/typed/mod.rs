//! Typed services: an enum of requests becomes a server loop and a client.
//!
//! Every request carries its client and a sequence number. The server keeps the last answers of each
//! client and gives them again to a repeated request, so that a client may repeat what was not
//! answered in time without its being done twice. These answers go along when the service moves
//! ([`Service::move_to`]); they end with the server's process, and what must outlive that belongs into
//! the service's own state.

mod cache;

use crate::dc::Dc;
use crate::deliver::in_handler;
use crate::endpoint::Endpoint;
use crate::error::{CallError, MoveError};
use crate::ids::{Address, Lane, NodeId};
use crate::message::Message;
use crate::pending::pause;
use crate::port::after;
use cache::{Begun, Remembered, ReplyCache};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// Requests that wait for a worker of a server; further ones are dropped, their callers hear so.
pub const QUEUED_REQUESTS: usize = 4096;
/// Most workers of one server.
pub const MAX_WORKERS: usize = 64;
/// Pause before a busy server is asked again.
const PAUSE: Duration = Duration::from_millis(1);

pub use cache::{KEPT_ANSWERS, KEPT_CLIENTS};

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    sequence: u64,
    body: T,
}

/// What the threads of a service share.
#[derive(Default)]
struct Memory {
    cache: Mutex<ReplyCache>,
    /// A request is done.
    done: Condvar,
}

struct Server<Req, Rep> {
    answer: Box<dyn Fn(Address, Req) -> Rep + Send + Sync>,
    memory: Arc<Memory>,
}

impl<Req: DeserializeOwned, Rep: Serialize> Server<Req, Rep> {
    fn execute(&self, client: Address, request: Envelope<Req>) {
        let sequence = request.sequence;
        let abandon = Abandon { memory: &self.memory, client, sequence };
        let reply = (self.answer)(client, request.body);
        // Without an encoding the callers hear that their request was dropped.
        let Ok(bytes) = postcard::to_stdvec(&reply) else { return };
        std::mem::forget(abandon);
        let waiting = self.memory.cache.lock().unwrap().end(client, sequence, &bytes);
        for reply in waiting {
            reply.reply(bytes.clone());
        }
        self.memory.done.notify_all();
    }

    /// The request of a message, if it is to be executed.
    fn accept(&self, mut message: Message) -> Option<(Address, Envelope<Req>)> {
        let reply = message.take_reply()?;
        let envelope: Envelope<Req> = postcard::from_bytes(&message.body).ok()?;
        let begun =
            self.memory.cache.lock().unwrap().begin(message.source, envelope.sequence, reply);
        match begun.0 {
            Begun::Execute => Some((message.source, envelope)),
            Begun::Answer(reply, answer) => {
                reply.reply(answer);
                None
            }
            Begun::Drop(reply) => {
                drop(reply);
                None
            }
            Begun::Waits => None,
        }
    }
}

impl Memory {
    fn abandon(&self, client: Address, sequence: u64) {
        let known = self.cache.lock().unwrap().abandon(client, sequence);
        drop(known);
        self.done.notify_all();
    }

    /// Waits until no request is being worked on; false if that takes too long.
    fn rest(&self, timeout: Duration) -> bool {
        let cache = self.cache.lock().unwrap();
        let (cache, _) =
            self.done.wait_timeout_while(cache, timeout, |cache| !cache.is_idle()).unwrap();
        cache.is_idle()
    }
}

/// Takes a request out of the cache if its execution panicked.
struct Abandon<'a> {
    memory: &'a Memory,
    client: Address,
    sequence: u64,
}

impl Drop for Abandon<'_> {
    fn drop(&mut self) {
        self.memory.abandon(self.client, self.sequence);
    }
}

/// Serves requests at an endpoint, until the endpoint is closed. With 0 workers `answer` runs on the
/// delivering thread and must not block, see [`Endpoint::set_handler`]; otherwise on that many
/// threads (at most [`MAX_WORKERS`]), and requests may overtake each other.
///
/// # Errors
/// When a thread cannot be started.
pub fn serve<Req, Rep>(
    endpoint: &Endpoint,
    workers: usize,
    answer: impl Fn(Address, Req) -> Rep + Send + Sync + 'static,
) -> std::io::Result<Service>
where
    Req: DeserializeOwned + Send + 'static,
    Rep: Serialize + 'static,
{
    start(endpoint, workers, Arc::default(), answer)
}

fn start<Req, Rep>(
    endpoint: &Endpoint,
    workers: usize,
    memory: Arc<Memory>,
    answer: impl Fn(Address, Req) -> Rep + Send + Sync + 'static,
) -> std::io::Result<Service>
where
    Req: DeserializeOwned + Send + 'static,
    Rep: Serialize + 'static,
{
    let service = Service { memory: Arc::clone(&memory) };
    let server = Arc::new(Server { answer: Box::new(answer), memory });
    if workers == 0 {
        endpoint.set_handler(move |message| {
            if let Some((client, request)) = server.accept(message) {
                server.execute(client, request);
            }
        });
        return Ok(service);
    }
    type Job<Req> = (Address, Envelope<Req>);
    let (jobs, queue): (SyncSender<Job<Req>>, Receiver<Job<Req>>) = sync_channel(QUEUED_REQUESTS);
    let queue = Arc::new(Mutex::new(queue));
    for _ in 0..workers.min(MAX_WORKERS) {
        let (server, queue) = (Arc::clone(&server), Arc::clone(&queue));
        // The threads end when the handler, which owns the sender, goes with the endpoint.
        std::thread::Builder::new().name("dvk-serve".into()).spawn(move || {
            loop {
                let job = queue.lock().unwrap().recv();
                let Ok((client, request)) = job else { return };
                // A panic is printed by its hook; the callers hear that the request was dropped.
                let _ = catch_unwind(AssertUnwindSafe(|| server.execute(client, request)));
            }
        })?;
    }
    endpoint.set_handler(move |message| {
        let Some(job) = server.accept(message) else { return };
        if let Err(
            TrySendError::Full((client, request)) | TrySendError::Disconnected((client, request)),
        ) = jobs.try_send(job)
        {
            // Its caller hears that it was dropped, and may repeat it.
            server.memory.abandon(client, request.sequence);
        }
    });
    Ok(service)
}

/// A service that runs: what is needed to move it. Dropped, it goes on.
pub struct Service {
    memory: Arc<Memory>,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Service").finish_non_exhaustive()
    }
}

impl Service {
    /// Moves the service, whose endpoint this is, to a node that [welcomes](welcome) its `kind`.
    /// Requests that were taken are answered here first, and what was answered is known there, so a
    /// client may repeat a request across the move. `state` is called when no request runs any more.
    ///
    /// # Errors
    /// The service goes on here, unless the error says that it is gone.
    pub fn move_to(
        &self,
        endpoint: &Endpoint,
        to: impl Into<NodeId>,
        kind: &str,
        timeout: Duration,
        state: impl FnOnce() -> Vec<u8>,
    ) -> Result<(), MoveError> {
        let until = after(timeout);
        let rest = || until.saturating_duration_since(Instant::now());
        let moving = endpoint.start_move(timeout)?;
        if !self.memory.rest(rest()) {
            return Err(MoveError::NotStill);
        }
        let answers = self.memory.cache.lock().unwrap().remember();
        // Plain data into memory: it cannot fail.
        let state = postcard::to_stdvec(&(answers, state())).unwrap_or_default();
        moving.commit(to, kind, state, rest())
    }
}

/// A service that has come from another node, and is to be [served](Arrived::serve) here.
pub struct Arrived {
    /// Where it is asked.
    pub endpoint: Endpoint,
    memory: Arc<Memory>,
}

impl std::fmt::Debug for Arrived {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Arrived").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl Arrived {
    /// As [`serve`], with the answers that were given elsewhere.
    ///
    /// # Errors
    /// When a thread cannot be started.
    pub fn serve<Req, Rep>(
        &self,
        workers: usize,
        answer: impl Fn(Address, Req) -> Rep + Send + Sync + 'static,
    ) -> std::io::Result<Service>
    where
        Req: DeserializeOwned + Send + 'static,
        Rep: Serialize + 'static,
    {
        start(&self.endpoint, workers, Arc::clone(&self.memory), answer)
    }
}

/// Says how services of a kind are received on this node, as [`Dc::welcome`] does for endpoints.
///
/// # Errors
/// As there.
pub fn welcome<S: FnOnce(Arrived) + Send + 'static>(
    dc: &Dc,
    kind: &str,
    take: impl Fn(Vec<u8>) -> Result<S, String> + Send + Sync + 'static,
) -> Result<crate::Welcomed, CallError> {
    dc.welcome(kind, move |bytes| {
        let (answers, state): (Remembered, Vec<u8>) =
            postcard::from_bytes(&bytes).map_err(|_| "what came is no typed service")?;
        let start = take(state)?;
        let cache = Mutex::new(ReplyCache::recall(answers));
        let memory = Arc::new(Memory { cache, done: Condvar::new() });
        Ok(move |endpoint| start(Arrived { endpoint, memory }))
    })
}

/// A client of a typed service. It has an endpoint of its own, whose address is its identity.
#[derive(Debug)]
pub struct Caller<Req, Rep> {
    endpoint: Endpoint,
    to: Address,
    lane: Lane,
    next: AtomicU64,
    types: PhantomData<fn(Req) -> Rep>,
}

impl<Req: Serialize, Rep: DeserializeOwned> Caller<Req, Rep> {
    /// A client. The endpoint must be used by nothing else: request numbers begin at 1 with it.
    #[must_use]
    pub fn new(endpoint: Endpoint, to: Address) -> Self {
        Caller { endpoint, to, lane: Lane::Small, next: AtomicU64::new(1), types: PhantomData }
    }

    /// Uses another lane.
    #[must_use]
    pub fn on(self, lane: Lane) -> Self {
        Caller { lane, ..self }
    }

    /// The server.
    #[must_use]
    pub fn server(&self) -> Address {
        self.to
    }

    /// Asks, and waits for the answer.
    ///
    /// # Errors
    /// No answer.
    pub fn call(&self, request: &Req, timeout: Duration) -> Result<Rep, CallError> {
        self.call_repeating(request, timeout, timeout)
    }

    /// Asks, and asks again whenever there was no answer within `attempt`, up to `total`. However
    /// often it is repeated, the server executes the request once at most (again only if an
    /// execution panicked, or if [`KEPT_CLIENTS`] others came in between).
    ///
    /// # Errors
    /// No answer.
    pub fn call_repeating(
        &self,
        request: &Req,
        attempt: Duration,
        total: Duration,
    ) -> Result<Rep, CallError> {
        if in_handler() {
            return Err(CallError::InHandler);
        }
        let until = after(total);
        let body = self.numbered(request)?;
        loop {
            let rest = until.saturating_duration_since(Instant::now());
            let result =
                self.endpoint.call_on(self.lane, &self.to, body.clone(), attempt.min(rest));
            match result {
                Err(error) if may_repeat(&error) && rest > attempt => std::thread::sleep(PAUSE),
                result => return decode(result),
            }
        }
    }

    /// [`Caller::call`] for async code, on any executor. It begins when it is first polled; a future that
    /// is dropped takes its request back, unless the server has it already.
    ///
    /// # Errors
    /// No answer.
    pub async fn call_async(&self, request: &Req, timeout: Duration) -> Result<Rep, CallError> {
        self.call_repeating_async(request, timeout, timeout).await
    }

    /// [`Caller::call_repeating`] for async code, see [`Caller::call_async`].
    ///
    /// # Errors
    /// No answer.
    pub async fn call_repeating_async(
        &self,
        request: &Req,
        attempt: Duration,
        total: Duration,
    ) -> Result<Rep, CallError> {
        let until = after(total);
        let (mut body, mut was_sent) = (Vec::new(), false);
        loop {
            let rest = until.saturating_duration_since(Instant::now());
            // A request that waits for room is overtaken by others, and the server takes one for
            // forgotten that is far behind: so it has the number of the moment at which it is first sent.
            let next = || {
                if !was_sent {
                    body = self.numbered(request)?;
                }
                Ok(body.clone())
            };
            let begun =
                self.endpoint.begin_call(self.lane, &self.to, attempt.min(rest), next).await;
            was_sent |= begun.is_ok();
            let result = match begun {
                Ok(call) => call.await,
                Err(error) => Err(error),
            };
            if !(result.as_ref().is_err_and(may_repeat) && rest > attempt) {
                return decode(result);
            }
            pause(self.endpoint.port().shared(), PAUSE).await;
        }
    }

    /// A request with the next number.
    fn numbered(&self, request: &Req) -> Result<Vec<u8>, CallError> {
        let sequence = self.next.fetch_add(1, Ordering::Relaxed);
        postcard::to_stdvec(&Envelope { sequence, body: request }).map_err(|_| CallError::Malformed)
    }

    /// Asks, and calls back with the answer; see [`Endpoint::call_with`].
    pub fn call_with(
        &self,
        request: &Req,
        timeout: Duration,
        callback: impl FnOnce(Result<Rep, CallError>) + Send + 'static,
    ) {
        let body = match self.numbered(request) {
            Ok(body) => body,
            Err(error) => return callback(Err(error)),
        };
        let then = move |result| callback(decode(result));
        self.endpoint.call_with(self.lane, &self.to, body, timeout, then);
    }
}

fn may_repeat(error: &CallError) -> bool {
    matches!(error, CallError::TimedOut { .. } | CallError::Busy { .. } | CallError::Dropped { .. })
}

fn decode<Rep: DeserializeOwned>(result: Result<Vec<u8>, CallError>) -> Result<Rep, CallError> {
    postcard::from_bytes(&result?).map_err(|_| CallError::Malformed)
}
