//! Accepts connections, and gives each request a thread. A slow client blocks only the thread of its own request.

mod problem;
mod query;
mod request;
mod sink;

pub(crate) use problem::{Problem, Result};
pub(crate) use query::Query;
pub(crate) use request::{Input, MAX_UPLOAD, Reply, Request};
pub(crate) use sink::{Framing, Sink};

use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

pub(crate) const API_VERSION: &str = "1.44";
/// Connections beyond this are refused. An upgraded one counts until its request ends.
const MAX_CONNECTIONS: usize = 1024;
const MAX_HEADER_BYTES: usize = 128 << 10;
/// A connection without a request is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const TOO_MANY: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\n\
    the server has too many connections; close some and try again\n";

type Handler = Arc<dyn Fn(&mut Request) -> Result<Reply> + Send + Sync>;

/// Binds an owner-only socket, in place of one that nobody listens at.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    if let Ok(found) = path.symlink_metadata() {
        match UnixStream::connect(path) {
            _ if !found.file_type().is_socket() => {
                return Err(io::Error::other("it exists, and is not a socket"));
            }
            Ok(_) => return Err(io::Error::other("another server listens there")),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path)?;
            }
            Err(error) => return Err(error),
        }
    }
    let umask = dvs_sys::process::set_umask(0o177);
    let listener = UnixListener::bind(path);
    dvs_sys::process::set_umask(umask);
    listener
}

/// Serves until the process ends.
pub(crate) fn serve(listener: UnixListener, handler: Handler) -> io::Result<()> {
    // A request takes up to six descriptors.
    let (_, most) = dvs_sys::process::prlimit(0, libc::RLIMIT_NOFILE, None)?;
    dvs_sys::process::prlimit(0, libc::RLIMIT_NOFILE, Some((most, most)))?;
    listener.set_nonblocking(true)?;
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let listener = tokio::net::UnixListener::from_std(listener)?;
        loop {
            let Ok((socket, _)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            match Arc::clone(&slots).try_acquire_owned() {
                Ok(slot) => drop(tokio::spawn(converse(socket, slot, Arc::clone(&handler)))),
                Err(_) => {
                    drop(socket.into_std().and_then(|mut it| io::Write::write(&mut it, TOO_MANY)));
                }
            }
        }
    })
}

async fn converse(socket: tokio::net::UnixStream, slot: OwnedSemaphorePermit, handler: Handler) {
    let slot = Arc::new(slot);
    let service = service_fn(move |request| {
        let (responder, response) = oneshot::channel();
        let (request, handler, slot) =
            (Request::new(request, responder), Arc::clone(&handler), Arc::clone(&slot));
        // Without a thread the responder is dropped, which closes the connection.
        let _ = std::thread::Builder::new().name("request".into()).spawn(move || {
            request.handle(&*handler);
            drop(slot);
        });
        response
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
    // Errors concern this client alone.
    let _ = http
        .title_case_headers(true)
        .serve_connection(TokioIo::new(socket), service)
        .with_upgrades()
        .await;
}
