//! A request as its blocking handler sees it, and the ways to answer it.

use super::sink::{Outgoing, Responder, response};
use super::{Framing, Problem, Query, Result, Sink};
use hyper::body::{Body, Bytes, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use std::io::{self, Read};
use std::pin::Pin;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

const MAX_JSON: u64 = 2 << 20;
/// Most bytes of an uploaded archive, also after its decompression.
pub(crate) const MAX_UPLOAD: u64 = 64 << 30;
/// An upload fails if no byte of it arrives for this long.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);

/// What a client sends over an upgraded connection.
pub(crate) type Input = Box<dyn Read + Send>;

/// The answer of a handler.
pub(crate) enum Reply {
    /// A status without a body.
    Status(StatusCode),
    Json(StatusCode, Value),
    /// The handler has written to the request's [`Sink`].
    Streamed,
}

impl Reply {
    pub(crate) const DONE: Result<Reply> = Ok(Reply::Status(StatusCode::NO_CONTENT));
    pub(crate) const OK: Result<Reply> = Ok(Reply::Status(StatusCode::OK));

    pub(crate) fn json(value: impl Into<Value>) -> Result<Reply> {
        Ok(Reply::Json(StatusCode::OK, value.into()))
    }

    pub(crate) fn created(value: Value) -> Result<Reply> {
        Ok(Reply::Json(StatusCode::CREATED, value))
    }
}

/// The body of a request.
pub(crate) struct Upload {
    body: Incoming,
    runtime: Handle,
    pending: Bytes,
    received: u64,
    has_failed: bool,
}

impl Upload {
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let frame = std::future::poll_fn(|context| Pin::new(&mut self.body).poll_frame(context));
        let frame =
            self.runtime.block_on(async { tokio::time::timeout(UPLOAD_TIMEOUT, frame).await })?;
        let chunk = frame
            .transpose()
            .map_err(io::Error::other)?
            .map(|it| it.into_data().unwrap_or_default());
        self.received += chunk.as_ref().map_or(0, |it| it.len() as u64);
        if self.received > MAX_UPLOAD {
            let why = format!("the body exceeds {} GiB", MAX_UPLOAD >> 30);
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
        }
        Ok(chunk)
    }
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.has_failed {
            return Err(io::Error::other("the upload has failed"));
        }
        while self.pending.is_empty() {
            let Some(chunk) = self.next_chunk().inspect_err(|_| self.has_failed = true)? else {
                return Ok(0);
            };
            self.pending = chunk;
        }
        let part = self.pending.split_to(buffer.len().min(self.pending.len()));
        buffer[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}

pub(crate) struct Request {
    pub(crate) method: Method,
    /// Without percent-encoding.
    pub(crate) path: String,
    pub(crate) query: Query,
    pub(crate) body: Upload,
    headers: HeaderMap,
    upgrade: Option<OnUpgrade>,
    responder: Responder,
    sink: Option<Sink>,
}

impl Request {
    /// Must be called on the runtime.
    pub(super) fn new(
        mut request: hyper::Request<Incoming>,
        responder: oneshot::Sender<hyper::Response<Outgoing>>,
    ) -> Request {
        let upgrade = request
            .headers()
            .contains_key(header::UPGRADE)
            .then(|| hyper::upgrade::on(&mut request));
        let (head, body) = request.into_parts();
        Request {
            method: head.method,
            path: percent_encoding::percent_decode_str(head.uri.path()).decode_utf8_lossy().into(),
            query: Query::parse(head.uri.query().unwrap_or_default()),
            body: Upload {
                body,
                runtime: Handle::current(),
                pending: Bytes::new(),
                received: 0,
                has_failed: false,
            },
            headers: head.headers,
            upgrade,
            responder: Responder::new(responder),
            sink: None,
        }
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The body as a JSON object. An empty body is an empty object.
    pub(crate) fn json(&mut self) -> Result<Value> {
        let mut bytes = Vec::new();
        if (&mut self.body).take(MAX_JSON + 1).read_to_end(&mut bytes)? as u64 > MAX_JSON {
            let why = format!("the JSON body exceeds {} MiB", MAX_JSON >> 20);
            return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, why));
        }
        let text = if bytes.trim_ascii().is_empty() { b"null" } else { &bytes[..] };
        match serde_json::from_slice(text).map_err(Problem::of_field("the JSON body"))? {
            Value::Null => Ok(json!({})),
            object @ Value::Object(_) => Ok(object),
            _ => Err(Problem::invalid("the JSON body must be an object")),
        }
    }

    /// Answers with a stream. Its head is sent with the first bytes, so an earlier error keeps its status.
    pub(crate) fn stream(&mut self, content_type: &'static str) -> Sink {
        self.sink.insert(Sink::of_body(self.responder.clone(), content_type)).clone()
    }

    /// Answers with a program's output at once. If the client has asked for an upgrade, it can send input too.
    pub(crate) fn attach(&mut self, framing: Framing) -> Result<(Sink, Option<Input>)> {
        let Some(upgrade) = self.upgrade.take() else {
            let sink = self.stream(framing.content_type());
            sink.open();
            return Ok((sink, None));
        };
        let mut head = response(
            StatusCode::SWITCHING_PROTOCOLS,
            Some(framing.content_type()),
            Outgoing::Whole(None),
        );
        head.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("Upgrade"));
        head.headers_mut().insert(header::UPGRADE, header::HeaderValue::from_static("tcp"));
        self.responder.send(head);
        let upgraded = self.body.runtime.block_on(upgrade).map_err(io::Error::other)?;
        let parts = upgraded.downcast::<TokioIo<tokio::net::UnixStream>>();
        let parts = parts.map_err(|_| io::Error::other("the connection is not a Unix socket"))?;
        let socket = parts.io.into_inner().into_std()?;
        socket.set_nonblocking(false)?;
        let input = io::Cursor::new(parts.read_buf).chain(socket.try_clone()?);
        Ok((self.sink.insert(Sink::of_socket(socket)).clone(), Some(Box::new(input))))
    }

    /// Runs a handler, and sends its reply.
    pub(super) fn handle(mut self, handler: &dyn Fn(&mut Request) -> Result<Reply>) {
        let result = handler(&mut self);
        // A client that is still uploading would see a broken pipe instead of the reply.
        let _ = io::copy(&mut self.body, &mut io::sink());
        let (status, body) = match (result, self.sink) {
            (Ok(Reply::Streamed), Some(sink)) => return sink.close(),
            (Err(problem), Some(sink)) if self.responder.has_sent() => return sink.fail(&problem),
            (Ok(Reply::Streamed), None) => (StatusCode::OK, None),
            (Ok(Reply::Status(status)), _) => (status, None),
            (Ok(Reply::Json(status, value)), _) => (status, Some(value)),
            (Err(problem), _) => (problem.status, Some(json!({ "message": problem.message }))),
        };
        let content_type = body.as_ref().map(|_| Sink::JSON);
        let body = Outgoing::Whole(body.map(|value| format!("{value}\n").into()));
        self.responder.send(response(status, content_type, body));
    }
}
