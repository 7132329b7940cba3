//! A host's TCP load balancer. It runs on one thread of the daemon, and needs no leader.
//!
//! A client comes from a published port or a named network. The `balancer` picks a replica, which is either on this
//! host or behind a `link` to its host. The client's bytes are not read until a replica has accepted it, so a failed
//! attempt is always safe to repeat.

mod balancer;
mod link;
mod listeners;
mod relay;

use balancer::{Balancer, Target};
use dvs_api::service::Overview;
use dvs_api::sync::lock;
use dvs_consensus::transport::Transport;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};

/// The DVK route number of the links between proxies.
pub const ROUTE: u64 = 2;
/// Most clients of one service on one host. Further ones wait in the kernel's backlog.
const MAX_CLIENTS: usize = 4096;

/// Why a replica has not taken a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// Nothing listens on the port.
    PortClosed,
    /// It is stopping, gone or out of reach.
    Unavailable,
}

/// A connection that is wanted.
#[derive(Debug, Clone, Copy)]
pub struct Dial {
    /// The replica's id.
    pub replica: u64,
    /// The port in its container.
    pub port: u16,
    /// The address that its program sees.
    pub client: SocketAddrV4,
}

/// A [prepared](prepare) connection to a replica of this host, and a guard that is dropped when it has ended.
pub type Admitted = (TcpStream, Box<dyn Send>);

/// Makes a socket non-blocking, and sets the options of a relayed connection.
pub fn prepare(socket: &impl AsFd) -> io::Result<()> {
    relay::set_options(socket.as_fd());
    socket2::SockRef::from(socket).set_nonblocking(true)
}

/// What the proxy needs from its daemon.
pub trait Daemon: Send + Sync {
    /// Connects to a replica of this host. It may block.
    fn connect(&self, dial: Dial) -> Result<Admitted, Refusal>;
    /// The same without blocking. After `None`, the proxy calls [`Daemon::connect`] in another thread.
    fn try_connect(&self, _: Dial) -> Option<Admitted> {
        None
    }
    /// A service has its first waiting client; see [`Proxy::waiting`].
    fn demand_changed(&self);
    /// The address of a member.
    fn address_of(&self, node: u16) -> Option<SocketAddr>;
}

/// One host's proxy.
pub struct Proxy {
    node: u16,
    daemon: Arc<dyn Daemon>,
    runtime: Handle,
    transport: Arc<Transport>,
    frontends: Mutex<BTreeMap<String, Arc<Frontend>>>,
    listeners: Mutex<listeners::Listeners>,
    links: Mutex<BTreeMap<u16, Arc<link::Link>>>,
    stop: Arc<Notify>,
}

/// The clients of one service.
struct Frontend {
    balancer: Mutex<Balancer>,
    changed: Notify,
    room: Arc<Semaphore>,
}

impl Proxy {
    /// Starts the thread.
    pub fn start(node: u16, dvk: dvs_dvk::Node, daemon: Arc<dyn Daemon>) -> io::Result<Arc<Proxy>> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .thread_name("proxy-connect")
            .build()?;
        let (addresses, stop) = (Arc::clone(&daemon), Arc::new(Notify::new()));
        let transport = Transport::new(ROUTE, dvk, move |node| addresses.address_of(node));
        let (frontends, listeners, links) = Default::default();
        let proxy = Proxy {
            node,
            daemon,
            runtime: runtime.handle().clone(),
            transport,
            frontends,
            listeners,
            links,
            stop: Arc::clone(&stop),
        };
        std::thread::Builder::new().name("proxy".into()).spawn(move || {
            runtime.block_on(stop.notified());
            runtime.shutdown_timeout(Duration::ZERO);
        })?;
        Ok(Arc::new(proxy))
    }

    /// Closes all ports and connections.
    pub fn stop(&self) {
        self.stop.notify_one();
    }

    /// Follows a change of the services. Returns, by service, why a port could not be opened; the next call tries again.
    pub fn configure(self: &Arc<Self>, overview: &Overview) -> BTreeMap<String, String> {
        let mut frontends = lock(&self.frontends);
        for name in overview.services.keys() {
            let new = || Frontend {
                balancer: Mutex::default(),
                changed: Notify::new(),
                room: Arc::new(Semaphore::new(MAX_CLIENTS)),
            };
            frontends.entry(name.clone()).or_insert_with(|| Arc::new(new()));
        }
        frontends.retain(|name, frontend| {
            let service = overview.services.get(name).filter(|it| !it.is_removed);
            lock(&frontend.balancer).configure(service);
            frontend.changed.notify_waiters();
            service.is_some()
        });
        let current = frontends.clone();
        drop(frontends);
        self.publish(overview, &current)
    }

    /// The number of clients that wait for a replica, by service.
    pub fn waiting(&self) -> BTreeMap<String, u32> {
        lock(&self.frontends)
            .iter()
            .map(|(name, it)| (name.clone(), lock(&it.balancer).waiting))
            .filter(|it| it.1 > 0)
            .collect()
    }

    /// Connects a client in a named network. Blocks until a replica has accepted it.
    pub fn connect(
        self: &Arc<Self>,
        service: &str,
        port: u16,
        client: SocketAddrV4,
    ) -> Option<TcpStream> {
        let frontend = lock(&self.frontends).get(service).cloned()?;
        let permit = Arc::clone(&frontend.room).try_acquire_owned().ok()?;
        let (this, (sender, connected)) = (Arc::clone(self), std::sync::mpsc::channel());
        self.spawn(async move {
            let (backend, _guard) = this
                .open(&frontend, Target::Direct(port), client)
                .await
                .ok_or(io::ErrorKind::ConnectionRefused)?;
            let [ours, theirs] =
                <[_; 2]>::from(UnixStream::pair()?).map(|it| TcpStream::from(OwnedFd::from(it)));
            let (_permit, _) = (permit, sender.send(theirs));
            prepare(&ours)?;
            relay::join(relay::End::socket(ours, Box::new(()))?, backend).await
        });
        connected.recv().ok()
    }

    /// Takes a link that arrived for [`ROUTE`]. Blocks until the peer is authenticated, and returns whether it is.
    pub fn accept(self: &Arc<Self>, socket: TcpStream) -> bool {
        let (this, (sender, authenticated)) = (Arc::clone(self), std::sync::mpsc::channel());
        self.spawn(async move {
            let connection = this.transport.accept(socket).await?;
            let _ = sender.send(());
            this.serve_link(connection).await.map_err(io::Error::other)
        });
        authenticated.recv().is_ok()
    }

    async fn connect_here(&self, dial: Dial) -> Result<relay::End, Refusal> {
        let daemon = Arc::clone(&self.daemon);
        let (socket, guard) = match daemon.try_connect(dial) {
            Some(admitted) => admitted,
            None => tokio::task::spawn_blocking(move || daemon.connect(dial))
                .await
                .or(Err(Refusal::Unavailable))??,
        };
        relay::End::socket(socket, guard).or(Err(Refusal::Unavailable))
    }

    /// Boxes the task, so that tokio's task code is compiled once.
    fn spawn(
        &self,
        task: impl Future<Output = io::Result<()>> + Send + 'static,
    ) -> tokio::task::JoinHandle<()> {
        let task: std::pin::Pin<Box<dyn Future<Output = ()> + Send>> =
            Box::pin(async { task.await.unwrap_or_else(|error| log::debug!("proxy: {error}")) });
        self.runtime.spawn(task)
    }
}
