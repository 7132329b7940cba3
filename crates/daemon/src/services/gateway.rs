//! Connects the proxy to this host's replicas and named networks.

use crate::state::Host;
use dvs_api::protocol::Protocol;
use dvs_api::sync::lock;
use dvs_net::outside::neighbours;
use dvs_runtime::net::neighbours::Reach;
use dvs_service::proxy::{Admitted, Daemon, Dial, Proxy, Refusal};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::sync::{Arc, Weak};

/// The proxy, which is started if necessary.
pub(super) fn proxy(host: &Arc<Host>, node: u16) -> io::Result<&Arc<Proxy>> {
    if let Some(proxy) = host.services.proxy.get() {
        return Ok(proxy);
    }
    let proxy = Proxy::start(node, host.dvk().clone(), Arc::new(Replicas(Arc::downgrade(host))))?;
    Ok(host.services.proxy.get_or_init(|| proxy))
}

struct Replicas(Weak<Host>);

impl Replicas {
    fn worker(&self, replica: u64) -> Option<Arc<super::worker::Worker>> {
        let host = self.0.upgrade().filter(|it| !it.services.is_winding_down())?;
        lock(&host.services.workers).get(&replica).cloned()
    }
}

impl Daemon for Replicas {
    fn connect(&self, dial: Dial) -> Result<Admitted, Refusal> {
        self.worker(dial.replica).ok_or(Refusal::Unavailable)?.admit(dial)
    }

    fn try_connect(&self, dial: Dial) -> Option<Admitted> {
        self.worker(dial.replica)?.try_admit(dial)
    }

    fn demand_changed(&self) {
        self.0.upgrade().inspect(|host| host.services.reporter.wake());
    }

    fn address_of(&self, node: u16) -> Option<SocketAddr> {
        self.0.upgrade()?.membership()?.address_of(node)
    }
}

/// A service's address in named networks.
pub(super) struct Entrance {
    pub(super) proxy: Arc<Proxy>,
    pub(super) service: String,
}

impl Reach for Entrance {
    fn connect_for(&self, dial: neighbours::Dial, client: Ipv4Addr) -> io::Result<TcpStream> {
        let connect = || {
            self.proxy.connect(&self.service, dial.to.port(), SocketAddrV4::new(client, dial.from))
        };
        (dial.protocol == Protocol::Tcp)
            .then(connect)
            .flatten()
            .ok_or_else(|| io::Error::from_raw_os_error(libc::ECONNREFUSED))
    }
}
