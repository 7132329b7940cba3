//! Accepts connections, and limits what a slow or silent client can hold.

use axum::Router;
use dvs_api::Failure;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

const MAX_CONNECTIONS: usize = 512;
const MAX_HEADER_BYTES: usize = 32 << 10;
/// For a TLS handshake, for the head of a request, and for its body.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that takes no data for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connection of a request.
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    /// The server's address that it has connected to.
    pub(super) local: IpAddr,
    /// It has shown a valid token.
    pub(super) is_known: AtomicBool,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The acceptor and the server's own certificate.
pub(super) fn load_tls(
    (chain, key): (&Path, &Path),
) -> Result<(TlsAcceptor, CertificateDer<'static>), Failure> {
    let failed = |path: &Path, why: &dyn std::fmt::Display| {
        Failure::new(format!(
            "{}: {why}; --tls-cert and --tls-key need a certificate and its unencrypted key, in PEM",
            path.display()
        ))
    };
    let read = |path| {
        dvs_engine::text_file::read_bytes(path).map_err(dvs_engine::text_file::of_file(path))
    };
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&read(chain)?)
        .collect::<Result<_, _>>()
        .map_err(|error| failed(chain, &error))?;
    let own =
        certificates.first().cloned().ok_or_else(|| failed(chain, &"it has no certificate"))?;
    let secret = PrivateKeyDer::from_pem_slice(&read(key)?).map_err(|error| failed(key, &error))?;
    let builder = rustls::ServerConfig::builder_with_provider(
        rustls::crypto::ring::default_provider().into(),
    )
    .with_safe_default_protocol_versions();
    let config = builder
        .and_then(|it| it.with_no_client_auth().with_single_cert(certificates, secret))
        .map_err(|error| failed(key, &error))?;
    Ok((Arc::new(config).into(), own))
}

/// Serves until the process is ended.
pub(super) fn run(
    listener: std::net::TcpListener,
    tls: Option<TlsAcceptor>,
    app: &Router,
) -> io::Result<()> {
    // A look at the cluster takes two descriptors for each host.
    let (_, most) = dvs_sys::process::prlimit(0, libc::RLIMIT_NOFILE, None)?;
    dvs_sys::process::prlimit(0, libc::RLIMIT_NOFILE, Some((most, most)))?;
    listener.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (listener, mut open) =
            (TcpListener::from_std(listener)?, Vec::<(Arc<Peer>, JoinHandle<_>)>::new());
        loop {
            let Ok((socket, address)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            open.retain(|(_, task)| !task.is_finished());
            // The oldest connection without a token makes room, so strangers cannot fill the table.
            if open.len() >= MAX_CONNECTIONS {
                let Some(oldest) = open.iter().position(|(peer, _)| !peer.is_known.load(Relaxed))
                else {
                    continue;
                };
                open.remove(oldest).1.abort();
            }
            let peer = Arc::new(Peer {
                address,
                local: socket.local_addr()?.ip().to_canonical(),
                is_known: false.into(),
            });
            open.push((
                Arc::clone(&peer),
                tokio::spawn(serve(socket, peer, tls.clone(), app.clone())),
            ));
        }
    })
}

async fn serve(
    socket: TcpStream,
    peer: Arc<Peer>,
    tls: Option<TlsAcceptor>,
    app: Router,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(WRITE_TIMEOUT))?;
    dvs_sys::socket::keep_alive(&socket);
    let stream: Box<dyn Stream> = match tls {
        Some(tls) => Box::new(tokio::time::timeout(READ_TIMEOUT, tls.accept(socket)).await??),
        None => Box::new(socket),
    };
    let app = TowerToHyperService::new(app);
    let service = service_fn(move |mut request: hyper::Request<_>| {
        request.extensions_mut().insert(Arc::clone(&peer));
        app.call(request)
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
    http.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
}
