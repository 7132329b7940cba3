//! Nodes that join or leave a running container.
//!
//! The shares of the ephemeral ports stay with the *founders*, the nodes that the container was created on. Any other
//! node leases a block from the pool as its share. Routes to a node stay when it leaves: the switch answers for it.

use super::{Member, MemberConfig, Transport};
use crate::messages::{Answer, Ask, Notice};
use dvs_container::network::{self, DcNetwork, ipv6, vxlan};
use dvs_sys::error::SysError;
use std::sync::Arc;

impl Member {
    /// Like [`Member::start`], for a network that was built for this node alone, in a container that can grow.
    /// `founders` is in ascending order.
    ///
    /// # Errors
    /// The step that failed.
    pub fn start_growable(
        mut config: MemberConfig,
        founders: Vec<u16>,
        transport: Arc<dyn Transport>,
    ) -> Result<Arc<Member>, String> {
        config.network = DcNetwork { node: config.network.node, members: founders };
        config.handles.open_to(&config.network)?;
        Member::start_with(config, true, transport).map_err(|error| error.to_string())
    }

    /// Enters a running network whose nodes are `members`: gets its routes, and a share of the ports.
    ///
    /// # Errors
    /// The server is unreachable or has no free block.
    pub fn enter(&self, members: &[u16]) -> Result<(), String> {
        self.wire.others().filter(|it| !members.contains(it)).for_each(|gone| self.wire.lost(gone));
        match self.ask(&Ask::Routes).map_err(|error| error.to_string())? {
            Answer::Done if self.network.members.contains(&self.here()) => Ok(()),
            Answer::Done => self.lease_share(),
            _ => Err("the net server is overloaded; try again".into()),
        }
    }

    /// Makes a node reachable, and tells it of the connections that have moved here.
    ///
    /// # Errors
    /// The kernel refuses a route.
    pub fn node_joined(&self, node: u16) -> Result<(), SysError> {
        if !self.wire.knows(node) {
            let routes = self.routing.lock().unwrap();
            network::add_peer(&routes, node)?;
            if self.ipv6 {
                ipv6::add_peer(&routes, node)?;
            }
        }
        self.wire.add(node);
        let moved = self.moved();
        let ends =
            moved.sockets.values().filter_map(|end| Some((*end, moved.flows.location(*end)?)));
        let notices: Vec<Notice> = ends.map(|(end, at)| Notice::Moved(end, at)).collect();
        drop(moved);
        notices.iter().for_each(|notice| self.transport.notify(node, notice));
        Ok(())
    }

    /// A node has left after it delivered all data. Unlike after a loss, what it has sent stays readable.
    pub fn node_left(&self, node: u16) {
        self.wire.lost(node);
        self.run(move |member| {
            // Fails if the node had no tunnel.
            let _ = vxlan::part(&member.routing.lock().unwrap(), node);
            member.expire_flows();
        });
    }
}
