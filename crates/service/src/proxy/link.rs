//! The links between the proxies of two hosts: HTTP/2 over the cluster's TLS, with one stream for each client.
//!
//! The request `POST /1/REPLICA/PORT/CLIENT` opens a stream; the 1 is the protocol's version.

use super::relay::{self, End};
use super::{Dial, Proxy, Refusal};
use bytes::Bytes;
use dvs_api::sync::lock;
use dvs_consensus::transport::{Channel, Connection, within};
use h2::client::SendRequest;
use http::{Request, Response, StatusCode};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The most that is buffered for a client that does not read.
const STREAM_WINDOW: u32 = 256 << 10;
/// The protocol's maximum, so that stalled clients do not stall the others.
const LINK_WINDOW: u32 = (1 << 31) - 1;
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A link whose ping is unanswered for this long is closed, with its clients.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
const REDIAL: Duration = Duration::from_millis(250);
/// A link that has no client is closed at the next multiple of this.
const IDLE_CHECK: Duration = Duration::from_secs(300);

/// The calling side of a link. Each client holds a reference.
#[derive(Default)]
pub(super) struct Link {
    /// `None` during the first attempt to connect.
    sender: watch::Sender<Option<Result<SendRequest<Bytes>, Refusal>>>,
    /// Something has failed or timed out since the last answer to a ping.
    is_suspect: AtomicBool,
}

impl Link {
    /// Connects to a replica of the other host.
    pub(super) async fn open(self: Arc<Self>, dial: Dial, limit: Duration) -> Result<End, Refusal> {
        let request = async {
            let sender =
                self.sender.subscribe().wait_for(Option::is_some).await.ok()?.clone()?.ok()?;
            let request = Request::post(format!(
                "https://dvs/1/{}/{}/{}",
                dial.replica, dial.port, dial.client
            ))
            .body(())
            .ok()?;
            let (response, output) =
                sender.ready().await.ok()?.send_request(request, false).ok()?;
            Some((response.await.ok()?, output))
        };
        let Ok(Some((response, output))) = timeout(limit, request).await else {
            self.is_suspect.store(true, Relaxed);
            return Err(Refusal::Unavailable);
        };
        match response.status() {
            StatusCode::OK => Ok(End::stream(response.into_body(), output, Box::new(self))),
            StatusCode::BAD_GATEWAY => Err(Refusal::PortClosed),
            _ => Err(Refusal::Unavailable),
        }
    }
}

impl Proxy {
    pub(super) fn is_suspect(&self, node: u16) -> bool {
        lock(&self.links).get(&node).is_some_and(|link| link.is_suspect.load(Relaxed))
    }

    /// The link to a host. It is made on first use.
    pub(super) fn link(self: &Arc<Self>, node: u16) -> Arc<Link> {
        let start = || {
            let link = Arc::<Link>::default();
            self.spawn(Arc::clone(self).maintain(node, Arc::clone(&link)));
            link
        };
        Arc::clone(lock(&self.links).entry(node).or_insert_with(start))
    }

    async fn maintain(self: Arc<Self>, node: u16, link: Arc<Link>) -> io::Result<()> {
        let reconnect = async {
            while self.transport.knows(node) {
                let ended = self.drive(node, &link).await;
                log::debug!("proxy link to node {node}: {ended:?}");
                link.sender.send_replace(Some(Err(Refusal::Unavailable)));
                link.is_suspect.store(true, Relaxed);
                sleep(REDIAL).await;
            }
        };
        let idle = async {
            // The table and this task hold the other two references.
            while Arc::strong_count(&link) > 2 {
                sleep(IDLE_CHECK).await;
            }
        };
        tokio::select! { () = reconnect => {}, () = idle => {} }
        lock(&self.links).remove(&node);
        Ok(())
    }

    async fn drive(&self, node: u16, link: &Link) -> io::Result<()> {
        let stream = self.transport.connect(node, Channel::Tunnel).await?.stream;
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(LINK_WINDOW)
            .max_frame_size(relay::MAX_CHUNK as u32);
        let (sender, mut connection) = builder
            .max_local_error_reset_streams(None)
            .handshake(stream)
            .await
            .map_err(io::Error::other)?;
        let mut pings = connection.ping_pong().ok_or(io::ErrorKind::Unsupported)?;
        link.sender.send_replace(Some(Ok(sender)));
        let ping = async {
            while self.transport.knows(node) {
                within(PING_TIMEOUT, async {
                    pings.ping(h2::Ping::opaque()).await.map_err(io::Error::other)
                })
                .await?;
                link.is_suspect.store(false, Relaxed);
                sleep(PING_INTERVAL).await;
            }
            Ok(())
        };
        tokio::select! { ended = connection => ended.map_err(io::Error::other), ended = ping => ended }
    }

    /// Serves another host's link, for as long as that host is a member.
    pub(super) async fn serve_link(self: &Arc<Self>, link: Connection) -> Result<(), h2::Error> {
        let mut builder = h2::server::Builder::new();
        builder
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(LINK_WINDOW)
            .max_frame_size(relay::MAX_CHUNK as u32);
        // Clients cause the resets, and must not be able to close the link with them.
        builder.max_local_error_reset_streams(None).max_pending_accept_reset_streams(usize::MAX);
        let serve = async {
            let mut connection = builder.handshake(link.stream).await?;
            while let Some((request, responder)) = connection.accept().await.transpose()? {
                self.spawn(Arc::clone(self).serve_stream(request, responder));
            }
            Ok(())
        };
        let removed = async {
            while self.transport.knows(link.node) {
                sleep(PING_INTERVAL).await;
            }
        };
        tokio::select! { ended = serve => ended, () = removed => Ok(()) }
    }

    async fn serve_stream(
        self: Arc<Self>,
        request: Request<h2::RecvStream>,
        mut responder: h2::server::SendResponse<Bytes>,
    ) -> io::Result<()> {
        let backend =
            self.connect_here(parse(request.uri().path()).ok_or(io::ErrorKind::InvalidData)?).await;
        let mut response = Response::new(());
        *response.status_mut() = match backend {
            Ok(_) => StatusCode::OK,
            Err(Refusal::PortClosed) => StatusCode::BAD_GATEWAY,
            Err(Refusal::Unavailable) => StatusCode::SERVICE_UNAVAILABLE,
        };
        let output =
            responder.send_response(response, backend.is_err()).map_err(io::Error::other)?;
        let Ok(backend) = backend else { return Ok(()) };
        relay::join(End::stream(request.into_body(), output, Box::new(())), backend).await
    }
}

fn parse(path: &str) -> Option<Dial> {
    let mut parts = path.strip_prefix("/1/")?.split('/');
    Some(Dial {
        replica: parts.next()?.parse().ok()?,
        port: parts.next()?.parse().ok()?,
        client: parts.next()?.parse().ok()?,
    })
}
