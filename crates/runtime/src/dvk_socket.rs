//! Programs that attach to the DVK (`dvs_dvk::attach`): those inside the container at `/dev/dvk`, those
//! of the host at a socket in the node's folder.
//!
//! They have a container of the DVK of their own beside the one that our servers speak in. Those
//! trust whoever reaches them, and no message leaves its container.

use crate::context::NodeContext;
use crate::messages::Description;
use dvs_dvk::{Dc, DcId, Endpoint, NodeId};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;

/// See the module. Closed when dropped.
pub(crate) struct Programs {
    dc: Dc,
    /// At the home: the gateway to the container's key space.
    _gateway: Option<Endpoint>,
}

impl Programs {
    /// Opens it on this node. The home passes the id of the container's key space.
    pub(crate) fn open(
        host: &dyn NodeContext,
        description: &Description,
        space: Option<u64>,
    ) -> Programs {
        // Any number that is no other container's.
        let dc = host.dvk().dc(DcId(!description.id), NodeId(description.home));
        let members = description.members.iter().map(|(node, _)| NodeId(*node));
        dc.restrict(&members.collect::<Vec<_>>());
        let gateway = space.and_then(|id| {
            let opened = crate::coordination::open(&dc, host.daemon_folder(), id);
            opened
                .inspect_err(|error| {
                    log::warn!("container {} has no key space: {error}", description.name);
                })
                .ok()
        });
        let path = dvs_store::folders::programs_socket(&host.config().folder, description.id);
        // A convenience: who can enter the folder can reach the daemon anyway.
        if let Err(error) = dc.listen(&path, 0o600) {
            log::warn!(
                "container {}: programs of the host cannot attach: {error}",
                description.name
            );
        }
        Programs { dc, _gateway: gateway }
    }

    /// Only these nodes reach their endpoints from now on.
    pub(crate) fn restrict(&self, nodes: &[NodeId]) {
        self.dc.restrict(nodes);
    }

    /// Takes those who come by the container's own socket.
    pub(crate) fn admit(&self, socket: OwnedFd) -> Result<(), dvs_dvk::ConnectError> {
        self.dc.listen_at(UnixListener::from(socket))
    }

    /// Ends their endpoints here.
    pub(crate) fn end(&self) {
        self.dc.close();
    }
}

impl Drop for Programs {
    fn drop(&mut self) {
        self.end();
    }
}
