//! The published ports of services on this host.

use super::balancer::Target;
use super::relay::{self, End};
use super::{Frontend, Proxy};
use dvs_api::protocol::Publish;
use dvs_api::service::Overview;
use dvs_api::sync::lock;
use dvs_net::publish::Reserved;
use dvs_net::streams::messages::{HOST, shown};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddrV4};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// The pause when the daemon is short of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

/// By service, address and port.
pub(super) type Listeners = BTreeMap<(String, Option<IpAddr>, u16), Listener>;

pub(super) struct Listener {
    frontend: Arc<Frontend>,
    task: JoinHandle<()>,
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Proxy {
    /// Opens and closes ports. Returns the errors by service.
    pub(super) fn publish(
        self: &Arc<Self>,
        overview: &Overview,
        frontends: &BTreeMap<String, Arc<Frontend>>,
    ) -> BTreeMap<String, String> {
        let (mut listeners, mut errors) = (lock(&self.listeners), BTreeMap::new());
        let mut before = std::mem::take(&mut *listeners);
        for (name, frontend) in frontends {
            for port in &overview.services[name].current.spec.ports {
                let key = (name.clone(), port.address, port.host.0);
                let known = before
                    .remove(&key)
                    .filter(|it| Arc::ptr_eq(&it.frontend, frontend) && !it.task.is_finished());
                match known.map_or_else(|| self.listen(frontend, *port), Ok) {
                    Ok(listener) => drop(listeners.insert(key, listener)),
                    Err(error) => drop(errors.insert(name.clone(), error.to_string())),
                }
            }
        }
        errors
    }

    fn listen(self: &Arc<Self>, frontend: &Arc<Frontend>, port: Publish) -> io::Result<Listener> {
        let reserved = Reserved::take(&[port]).map_err(io::Error::other)?;
        let socket =
            reserved.sockets().next().ok_or(io::ErrorKind::NotFound)?.try_clone_to_owned()?;
        let task =
            self.spawn(Arc::clone(self).accept_clients(socket.into(), Arc::clone(frontend), port));
        Ok(Listener { frontend: Arc::clone(frontend), task })
    }

    async fn accept_clients(
        self: Arc<Self>,
        socket: std::net::TcpListener,
        frontend: Arc<Frontend>,
        port: Publish,
    ) -> io::Result<()> {
        // Accepted sockets inherit these options.
        relay::set_options(socket.as_fd());
        dvs_sys::socket::keep_alive(&socket);
        let socket = TcpListener::from_std(socket)?;
        loop {
            let permit =
                Arc::clone(&frontend.room).acquire_owned().await.map_err(io::Error::other)?;
            // Clients must not take the descriptors that containers and commands need.
            let accepted = if dvs_sys::limits::has_spare_descriptors(socket.as_fd()) {
                socket.accept().await.ok()
            } else {
                None
            };
            let Some((stream, peer)) = accepted else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let ((IpAddr::V4(address), _) | (_, IpAddr::V4(address))) = (shown(peer).0, HOST)
            else {
                continue;
            };
            let (this, frontend) = (Arc::clone(&self), Arc::clone(&frontend));
            self.spawn(async move {
                let opened = this
                    .open(
                        &frontend,
                        Target::Published(port),
                        SocketAddrV4::new(address, peer.port()),
                    )
                    .await;
                let (backend, _guard) = opened.ok_or(io::ErrorKind::ConnectionRefused)?;
                relay::join(End::client(stream, Box::new(permit)), backend).await
            });
        }
    }
}
