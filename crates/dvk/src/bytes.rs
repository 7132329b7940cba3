//! Byte streams between endpoints: what a pipe or a socket is between processes of one machine.

use crate::core::stream::{BLOCK, End, Signal, Turn};
use crate::dc::Dc;
use crate::endpoint::Endpoint;
use crate::error::{CallError, NameError, ReceiveError};
use crate::ids::{Address, Lane};
use crate::message::{Message, ReplyTo};
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// So long waits a read or write, if nothing else was set: for ever.
const FOR_EVER: Duration = Duration::MAX;
/// Most reads, and most writes, that wait at one end.
const MOST_WAITING: usize = 64;
/// What who connects says: the version of what follows.
const HELLO: &[u8] = &[1];
/// What the ends call each other for, and themselves.
const WATCH: &[u8] = b"watch";
const LOST: &[u8] = b"lost";
const READABLE: &[u8] = b"read";
const WRITABLE: &[u8] = b"write";

/// Takes streams at an endpoint.
#[derive(Debug)]
pub struct StreamListener {
    dc: Dc,
    endpoint: Endpoint,
}

impl StreamListener {
    /// Streams to this endpoint are taken by [`StreamListener::accept`]; nothing else should receive
    /// there.
    #[must_use]
    pub fn new(dc: &Dc, endpoint: Endpoint) -> Self {
        StreamListener { dc: dc.clone(), endpoint }
    }

    /// The endpoint that others connect to.
    #[must_use]
    pub fn address(&self) -> Address {
        self.endpoint.address()
    }

    /// Waits for the next stream.
    ///
    /// # Errors
    /// `TimedOut`; `NotConnected` when the endpoint or the node is closed.
    pub fn accept(&self, timeout: Duration) -> Result<ByteStream> {
        loop {
            if let Some(stream) = self.take(self.endpoint.receive(timeout))? {
                return Ok(stream);
            }
        }
    }

    /// [`StreamListener::accept`] for async code, on any executor. Who had connected to a future that is
    /// dropped is refused.
    ///
    /// # Errors
    /// As [`StreamListener::accept`].
    pub async fn accept_async(&self, timeout: Duration) -> Result<ByteStream> {
        loop {
            if let Some(stream) = self.take(self.endpoint.receive_async(timeout).await)? {
                return Ok(stream);
            }
        }
    }

    fn take(&self, came: std::result::Result<Message, ReceiveError>) -> Result<Option<ByteStream>> {
        let message = came.map_err(|error| match error {
            ReceiveError::TimedOut => Error::new(ErrorKind::TimedOut, error),
            ReceiveError::Cancelled => failed(CallError::Cancelled { address: self.address() }),
            error => Error::new(ErrorKind::NotConnected, error),
        })?;
        // Who says something else is told nothing.
        if message.body != HELLO {
            return Ok(None);
        }
        let stream = ByteStream::open(&self.dc, message.source)?;
        let answer = postcard::to_stdvec(&stream.endpoint.address());
        message.reply(answer.map_err(Error::other)?);
        Ok(Some(stream))
    }
}

/// One end of a stream of bytes to another endpoint, wherever it is: ordered, bounded, in both
/// directions.
///
/// Reading gives 0 at the end, which the other side has said ([`ByteStream::end`]) or said by
/// dropping its end. Writing fails with `BrokenPipe` when the other side reads no more. If the other
/// side is gone without a word both give `ConnectionReset`, reading after all that came. References
/// read and write, too, so that one thread can read while another one writes. Up to 64 reads and as many writes
/// wait; one more fails with `ResourceBusy`.
///
/// A wait that is [cancelled](crate::Cancellation) fails with the kind `Other` and [`CallError::Cancelled`]
/// inside: after `Interrupted`, `write_all` and the like would try again for ever.
#[derive(Debug)]
pub struct ByteStream {
    endpoint: Endpoint,
    to: Address,
    shared: Arc<Mutex<State>>,
    timeout: Mutex<Duration>,
    /// Reads that wait, and writes.
    waiting: [AtomicUsize; 2],
}

/// A read or a write that has to wait.
struct Waiter<'a> {
    what: &'static [u8],
    count: &'a AtomicUsize,
    /// It may be woken in vain.
    until: Option<Instant>,
}

impl Waiter<'_> {
    fn left(&self) -> Duration {
        self.until.map_or(FOR_EVER, |until| until.saturating_duration_since(Instant::now()))
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Default)]
struct State {
    end: End,
    readers: Vec<ReplyTo>,
    writers: Vec<ReplyTo>,
    /// That writing, or reading, is over, until it was said.
    unsaid: Vec<Signal>,
    /// The other end's watch over this one: dropped with it.
    watch: Option<ReplyTo>,
}

impl std::fmt::Debug for State {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.end.fmt(out)
    }
}

/// Those who need not wait any more are answered outside the lock: an answer may run callbacks.
fn change(state: &Mutex<State>, change: impl FnOnce(&mut State)) {
    let mut state = state.lock().unwrap();
    change(&mut state);
    let mut ready = Vec::new();
    if !state.end.reads_wait() {
        ready.append(&mut state.readers);
    }
    if !state.end.writes_wait() {
        ready.append(&mut state.writers);
    }
    drop(state);
    for waiting in ready {
        waiting.reply(Vec::new());
    }
}

fn take(state: &Mutex<State>, own: &Address, to: &Address, mut message: Message) {
    let reply = message.take_reply();
    if message.source == *own && message.body == LOST {
        change(state, |state| state.end.lose());
    } else if message.source == *own {
        let (body, mut oldest) = (message.body, None);
        change(state, |state| {
            let waiting = if body == READABLE { &mut state.readers } else { &mut state.writers };
            waiting.extend(reply);
            oldest = (waiting.len() > MOST_WAITING).then(|| waiting.remove(0));
        });
        // So many do not wait, so some were given up. If this one was not, it looks again and takes another's place.
        drop(oldest);
    } else if message.source == *to {
        match (reply, Signal::decode(message.body)) {
            (Some(watch), _) => state.lock().unwrap().watch = Some(watch),
            (None, Some(signal)) => change(state, |state| {
                state.end.signal(signal);
            }),
            (None, None) => change(state, |state| state.end.lose()),
        }
    }
}

impl ByteStream {
    /// Connects to an endpoint at which streams are taken, see [`StreamListener`].
    ///
    /// # Errors
    /// `ConnectionRefused` when there is no such endpoint, or it takes no stream in time.
    pub fn connect(dc: &Dc, to: &Address, timeout: Duration) -> Result<ByteStream> {
        let endpoint = dc.endpoint().map_err(not_connected)?;
        let answer = endpoint.call(to, HELLO.to_vec(), timeout);
        ByteStream::accepted(endpoint, answer)
    }

    /// [`ByteStream::connect`] for async code, on any executor.
    ///
    /// # Errors
    /// As [`ByteStream::connect`].
    pub async fn connect_async(dc: &Dc, to: &Address, timeout: Duration) -> Result<ByteStream> {
        let endpoint = dc.endpoint().map_err(not_connected)?;
        let answer = call(&endpoint, to, HELLO, timeout).await;
        ByteStream::accepted(endpoint, answer)
    }

    fn accepted(endpoint: Endpoint, answer: Answer) -> Result<ByteStream> {
        match answer.and_then(|it| postcard::from_bytes(&it).map_err(|_| CallError::Malformed)) {
            Ok(other) => ByteStream::with(endpoint, other),
            Err(error @ CallError::Cancelled { .. }) => Err(failed(error)),
            Err(error) => Err(Error::new(ErrorKind::ConnectionRefused, error)),
        }
    }

    fn open(dc: &Dc, to: Address) -> Result<ByteStream> {
        ByteStream::with(dc.endpoint().map_err(not_connected)?, to)
    }

    fn with(endpoint: Endpoint, to: Address) -> Result<ByteStream> {
        let shared = Arc::new(Mutex::new(State::default()));
        let own = endpoint.address();
        let state = Arc::clone(&shared);
        endpoint.set_handler(move |message| take(&state, &own, &to, message));
        // Never answered while the other end lives; whatever ends the call ends the stream.
        let state: Weak<Mutex<State>> = Arc::downgrade(&shared);
        endpoint.call_soon(Lane::Bulk, to, WATCH.to_vec(), FOR_EVER, move |_, this| {
            // Behind the bytes that still wait for the handler.
            let is_queued = this.is_some_and(|this| this.post(&own, LOST.to_vec()).is_ok());
            if !is_queued && let Some(state) = state.upgrade() {
                change(&state, |state| state.end.lose());
            }
        });
        let (timeout, waiting) = (Mutex::new(FOR_EVER), Default::default());
        Ok(ByteStream { endpoint, to, shared, timeout, waiting })
    }

    /// The endpoint at the other end.
    #[must_use]
    pub fn peer(&self) -> Address {
        self.to
    }

    /// Reads and writes that wait longer fail with `TimedOut`. `None`: they wait for ever.
    pub fn set_timeout(&self, timeout: Option<Duration>) {
        *self.timeout.lock().unwrap() = timeout.unwrap_or(FOR_EVER);
    }

    /// Writes no more: the other side reads the end after all that was written.
    pub fn end(&self) {
        self.shut(End::end);
        self.say();
    }

    /// Reads no more: the other side's writes fail from now on.
    pub fn stop(&self) {
        self.shut(End::stop);
        self.say();
    }

    /// Reads for async code, on any executor; 0 at the end. A future that is dropped has read nothing.
    ///
    /// # Errors
    /// As [`Read::read`] here.
    pub async fn read_async(&self, buffer: &mut [u8]) -> Result<usize> {
        let mut waiter = None;
        loop {
            if let Some(length) = self.try_read(buffer)? {
                return Ok(length);
            }
            self.wait_async(self.waiter(&mut waiter, READABLE)?).await?;
        }
    }

    /// Writes some of the bytes for async code, and says how many. A future that is dropped has written
    /// nothing.
    ///
    /// # Errors
    /// As [`Write::write`] here.
    pub async fn write_async(&self, bytes: &[u8]) -> Result<usize> {
        let mut waiter = None;
        loop {
            match self.try_write(bytes)? {
                Some(_) if bytes.is_empty() => return Ok(0),
                Some((room, body)) => {
                    let sent = self.endpoint.post_async(Lane::Bulk, &self.to, body, self.timeout());
                    return room.used(sent.await);
                }
                None => self.wait_async(self.waiter(&mut waiter, WRITABLE)?).await?,
            }
        }
    }

    /// Writes all bytes for async code. A future that is dropped may have written a part.
    ///
    /// # Errors
    /// As [`Write::write`] here.
    pub async fn write_all_async(&self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[self.write_async(bytes).await?..];
        }
        Ok(())
    }

    /// [`ByteStream::end`] for async code. What a dropped future has not said is said at the closing.
    pub async fn end_async(&self) {
        self.shut(End::end);
        self.say_async(self.timeout()).await;
    }

    /// [`ByteStream::stop`] for async code, see [`ByteStream::end_async`].
    pub async fn stop_async(&self) {
        self.shut(End::stop);
        self.say_async(self.timeout()).await;
    }

    /// Closes it for async code: to drop it waits where the way to the other end is full. If the future
    /// is dropped instead of waiting for that, the other side finds this end gone without a word.
    pub fn close_async(self) -> impl Future<Output = ()> + Send {
        let timeout = self.timeout();
        self.set_timeout(Some(Duration::ZERO));
        async move {
            self.shut(End::stop);
            self.shut(End::end);
            self.say_async(timeout).await;
        }
    }

    fn timeout(&self) -> Duration {
        *self.timeout.lock().unwrap()
    }

    /// Ends a direction; that is yet to be said.
    fn shut(&self, which: fn(&mut End) -> Option<Signal>) {
        change(&self.shared, |state| state.unsaid.extend(which(&mut state.end)));
    }

    fn say(&self) {
        for signal in self.unsaid() {
            let body = signal.clone().encode();
            if self.endpoint.post_within(Lane::Bulk, &self.to, body, self.timeout()).is_err() {
                return;
            }
            self.said(&signal);
        }
    }

    async fn say_async(&self, timeout: Duration) {
        for signal in self.unsaid() {
            let body = signal.clone().encode();
            if self.endpoint.post_async(Lane::Bulk, &self.to, body, timeout).await.is_err() {
                return;
            }
            self.said(&signal);
        }
    }

    /// They stay until they were said: twice does no harm. If they never are, the other end is gone, or
    /// hears of our end.
    fn unsaid(&self) -> Vec<Signal> {
        self.shared.lock().unwrap().unsaid.clone()
    }

    fn said(&self, signal: &Signal) {
        self.shared.lock().unwrap().unsaid.retain(|other| other != signal);
    }

    /// `None`: it has to wait.
    fn try_read(&self, buffer: &mut [u8]) -> Result<Option<usize>> {
        let (turn, signal) = self.shared.lock().unwrap().end.read(buffer);
        if let Some(signal) = signal {
            // The bytes are taken: from here on nothing may wait, and so be given up.
            self.endpoint.post_soon(Lane::Bulk, self.to, signal.encode());
        }
        match turn {
            Turn::Now(length) => Ok(Some(length)),
            Turn::Over => Ok(Some(0)),
            Turn::Lost => Err(lost()),
            Turn::Wait => Ok(None),
        }
    }

    /// Room for some of the bytes, and the message with them. `None`: it has to wait.
    fn try_write(&self, bytes: &[u8]) -> Result<Option<(Room<'_>, Vec<u8>)>> {
        let turn = self.shared.lock().unwrap().end.write(bytes.len());
        match turn {
            Turn::Now(length) => {
                debug_assert!(length <= BLOCK);
                let mut body = Vec::with_capacity(length + 1);
                body.extend_from_slice(&bytes[..length]);
                Ok(Some((Room { state: &self.shared, length }, Signal::Data(body).encode())))
            }
            Turn::Over => Err(ErrorKind::BrokenPipe.into()),
            Turn::Lost => Err(lost()),
            Turn::Wait => Ok(None),
        }
    }

    /// Counts a read or a write among those that wait, the first time that it does.
    fn waiter<'a, 'b>(
        &'a self,
        waiter: &'b mut Option<Waiter<'a>>,
        what: &'static [u8],
    ) -> Result<&'b Waiter<'a>> {
        if let Some(waiter) = waiter {
            return Ok(waiter);
        }
        let count = &self.waiting[usize::from(what == WRITABLE)];
        let one_more = |others| (others < MOST_WAITING).then_some(others + 1);
        count.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).map_err(|others| {
            Error::new(ErrorKind::ResourceBusy, format!("{others} others wait at this stream"))
        })?;
        let until = Instant::now().checked_add(self.timeout());
        Ok(waiter.insert(Waiter { what, count, until }))
    }

    /// Waits until a read or a write need not wait.
    fn wait(&self, waiter: &Waiter<'_>) -> Result<()> {
        waited(self.endpoint.call(&self.endpoint.address(), waiter.what.to_vec(), waiter.left()))
    }

    async fn wait_async(&self, waiter: &Waiter<'_>) -> Result<()> {
        waited(call(&self.endpoint, &self.endpoint.address(), waiter.what, waiter.left()).await)
    }
}

/// A part of the window that a write has taken; given back if it is not used.
struct Room<'a> {
    state: &'a Mutex<State>,
    length: usize,
}

impl Room<'_> {
    fn used(mut self, sent: std::result::Result<(), CallError>) -> Result<usize> {
        sent.map(|()| std::mem::take(&mut self.length)).map_err(failed)
    }
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        if self.length > 0 {
            change(self.state, |state| state.end.unsent(self.length));
        }
    }
}

type Answer = std::result::Result<Vec<u8>, CallError>;

async fn call(endpoint: &Endpoint, to: &Address, body: &[u8], timeout: Duration) -> Answer {
    endpoint.begin_call(Lane::Small, to, timeout, || Ok(body.to_vec())).await?.await
}

fn waited(answer: Answer) -> Result<()> {
    match answer {
        Ok(_) | Err(CallError::Dropped { .. }) => Ok(()),
        Err(error) => Err(failed(error)),
    }
}

fn not_connected(error: NameError) -> Error {
    Error::new(ErrorKind::NotConnected, error)
}

fn failed(error: CallError) -> Error {
    let kind = match error {
        CallError::TimedOut { .. } | CallError::Busy { .. } => ErrorKind::TimedOut,
        CallError::Cancelled { .. } => ErrorKind::Other,
        CallError::InHandler => ErrorKind::WouldBlock,
        CallError::Closed => ErrorKind::NotConnected,
        _ => ErrorKind::ConnectionReset,
    };
    Error::new(kind, error)
}

fn lost() -> Error {
    Error::new(ErrorKind::ConnectionReset, "the other end of the stream is gone")
}

impl Read for &ByteStream {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let mut waiter = None;
        loop {
            if let Some(length) = self.try_read(buffer)? {
                return Ok(length);
            }
            self.wait(self.waiter(&mut waiter, READABLE)?)?;
        }
    }
}

impl Write for &ByteStream {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let mut waiter = None;
        loop {
            match self.try_write(bytes)? {
                Some(_) if bytes.is_empty() => return Ok(0),
                Some((room, body)) => {
                    let timeout = self.timeout();
                    return room.used(self.endpoint.post_within(
                        Lane::Bulk,
                        &self.to,
                        body,
                        timeout,
                    ));
                }
                None => self.wait(self.waiter(&mut waiter, WRITABLE)?)?,
            }
        }
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

impl Read for ByteStream {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        (&*self).read(buffer)
    }
}

impl Write for ByteStream {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

impl Drop for ByteStream {
    fn drop(&mut self) {
        // In this order: whoever has read the end finds that writing is over, too.
        self.shut(End::stop);
        self.shut(End::end);
        self.say();
        // The handler owns what it needs, not the endpoint: so that ends, and with it the watch.
        self.endpoint.close();
    }
}
