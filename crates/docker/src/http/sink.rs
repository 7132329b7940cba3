//! Streams a response from a blocking thread. A write blocks until the client has room, so nothing piles up.

use super::{API_VERSION, Problem};
use dvs_api::sync::lock;
use dvs_sys::descriptor::{self, Poll};
use hyper::body::{Body, Bytes, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use serde_json::{Value, json};
use std::io::{self, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{self, Context};
use tokio::sync::{mpsc, oneshot};

/// How many chunks may wait for a client.
const QUEUED_CHUNKS: usize = 2;
/// The longest time for which a silent stream misses that its client has gone, in milliseconds.
const CHECK_INTERVAL: u32 = 1000;

/// The body of a response.
pub(super) enum Outgoing {
    Whole(Option<Bytes>),
    Chunks(mpsc::Receiver<io::Result<Bytes>>),
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> task::Poll<Option<io::Result<Frame<Bytes>>>> {
        match self.get_mut() {
            Outgoing::Whole(bytes) => task::Poll::Ready(bytes.take().map(|it| Ok(Frame::data(it)))),
            Outgoing::Chunks(chunks) => chunks.poll_recv(context).map_ok(Frame::data),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Outgoing::Whole(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |it| it.len() as u64))
            }
            Outgoing::Chunks(_) => SizeHint::new(),
        }
    }
}

/// A response with the headers by which clients choose their API version and their builder.
pub(super) fn response(
    status: StatusCode,
    content_type: Option<&'static str>,
    body: Outgoing,
) -> Response<Outgoing> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let common = [
        ("api-version", API_VERSION),
        ("ostype", "linux"),
        ("builder-version", "1"),
        ("docker-experimental", "false"),
    ];
    for (name, value) in
        common.into_iter().chain(content_type.map(|it| (CONTENT_TYPE.as_str(), it)))
    {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Hands the first response to the connection, and drops any later one.
#[derive(Clone)]
pub(super) struct Responder(Arc<Mutex<Option<oneshot::Sender<Response<Outgoing>>>>>);

impl Responder {
    pub(super) fn new(sender: oneshot::Sender<Response<Outgoing>>) -> Responder {
        Responder(Arc::new(Mutex::new(Some(sender))))
    }

    pub(super) fn send(&self, response: Response<Outgoing>) {
        // The client may have gone.
        let _ = lock(&self.0).take().map(|sender| sender.send(response));
    }

    pub(super) fn has_sent(&self) -> bool {
        lock(&self.0).is_none()
    }
}

/// How a program's output is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// The bytes of a terminal.
    Raw,
    /// Frames whose headers have the stream's number and the length.
    Multiplexed,
}

impl Framing {
    pub(crate) fn of(is_terminal: bool) -> Framing {
        if is_terminal { Framing::Raw } else { Framing::Multiplexed }
    }

    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Framing::Raw => "application/vnd.docker.raw-stream",
            Framing::Multiplexed => "application/vnd.docker.multiplexed-stream",
        }
    }

    /// Appends bytes of stream 1 or 2 to a buffer.
    pub(crate) fn encode(self, stream: u8, bytes: &[u8], buffer: &mut Vec<u8>) {
        if self == Framing::Multiplexed {
            buffer.extend([stream, 0, 0, 0]);
            buffer.extend((bytes.len() as u32).to_be_bytes());
        }
        buffer.extend_from_slice(bytes);
    }
}

/// Where a streamed response goes.
#[derive(Clone)]
pub(crate) struct Sink(Arc<Target>);

enum Target {
    Body {
        chunks: mpsc::Sender<io::Result<Bytes>>,
        /// Until it is sent.
        head: Box<Mutex<Option<Response<Outgoing>>>>,
        responder: Responder,
        is_json: bool,
    },
    /// An upgraded connection.
    Socket(UnixStream),
}

impl Sink {
    pub(crate) const JSON: &str = "application/json";
    pub(crate) const TAR: &str = "application/x-tar";

    pub(super) fn of_body(responder: Responder, content_type: &'static str) -> Sink {
        let (chunks, receiver) = mpsc::channel(QUEUED_CHUNKS);
        let head = response(StatusCode::OK, Some(content_type), Outgoing::Chunks(receiver));
        let (head, is_json) = (Box::new(Mutex::new(Some(head))), content_type == Sink::JSON);
        Sink(Arc::new(Target::Body { chunks, head, responder, is_json }))
    }

    pub(super) fn of_socket(socket: UnixStream) -> Sink {
        Sink(Arc::new(Target::Socket(socket)))
    }

    /// Adds a header to a head that has not been sent.
    pub(crate) fn set_header(&self, name: &'static str, value: &str) {
        if let Target::Body { head, .. } = &*self.0
            && let (Some(head), Ok(value)) = (&mut *lock(head), HeaderValue::from_str(value))
        {
            head.headers_mut().insert(name, value);
        }
    }

    /// Sends the head, if that is still due.
    pub(crate) fn open(&self) {
        if let Target::Body { head, responder, .. } = &*self.0 {
            lock(head).take().into_iter().for_each(|head| responder.send(head));
        }
    }

    pub(crate) fn send(&self, bytes: Vec<u8>) -> io::Result<()> {
        self.open();
        match &*self.0 {
            _ if bytes.is_empty() => Ok(()),
            Target::Body { chunks, .. } => {
                chunks.blocking_send(Ok(bytes.into())).map_err(|_| io::ErrorKind::BrokenPipe.into())
            }
            Target::Socket(socket) => (&mut &*socket).write_all(&bytes),
        }
    }

    /// Sends a line of JSON.
    pub(crate) fn json(&self, value: &Value) -> io::Result<()> {
        self.send(format!("{value}\n").into())
    }

    /// Sends output of a program.
    pub(crate) fn output(&self, framing: Framing, stream: u8, bytes: &[u8]) -> io::Result<()> {
        let mut buffer = Vec::new();
        framing.encode(stream, bytes, &mut buffer);
        self.send(buffer)
    }

    /// Whether the client has gone. One that has only closed its input is still there.
    pub(crate) fn is_closed(&self) -> bool {
        match &*self.0 {
            Target::Body { chunks, .. } => chunks.is_closed(),
            Target::Socket(socket) => {
                let mut hang_up = [Poll { fd: socket.as_fd(), wanted: 0, ready: 0 }];
                descriptor::poll(&mut hang_up, Some(0)).is_ok_and(|ready| ready > 0)
            }
        }
    }

    /// Waits a limited time, and returns the index of the first readable descriptor. Fails if the client has gone.
    pub(crate) fn poll<'a>(
        &self,
        descriptors: impl IntoIterator<Item = BorrowedFd<'a>>,
    ) -> io::Result<Option<usize>> {
        if self.is_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let mut waits = Vec::from_iter(descriptors.into_iter().map(Poll::readable));
        descriptor::poll(&mut waits, Some(CHECK_INTERVAL))?;
        Ok(waits.iter().position(|it| it.ready != 0))
    }

    /// Ends the stream. A body ends only when the last clone is dropped.
    pub(crate) fn close(&self) {
        self.open();
        if let Target::Socket(socket) = &*self.0 {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Ends a stream whose head has been sent, in a way that the client cannot take for success.
    pub(super) fn fail(&self, Problem { message, code, .. }: &Problem) {
        match &*self.0 {
            Target::Body { is_json: true, .. } => {
                let mut detail = json!({ "message": message });
                code.iter().for_each(|code| detail["code"] = json!(code));
                let _ = self.json(&json!({ "error": message, "errorDetail": detail }));
            }
            Target::Body { chunks, .. } => {
                drop(chunks.blocking_send(Err(io::Error::other(message.clone()))));
            }
            Target::Socket(_) => self.close(),
        }
    }
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(bytes.to_vec()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
