//! This node's ephemeral ports (see [`crate::core::ephemeral`]), and its ways to the ports of others.

use super::{Member, Unreachable};
use crate::core::Change;
use crate::core::ephemeral::{Standing, Usage};
use crate::messages::{Answer, Ask, Protocol, RouteKey};
use dvs_container::network::DcNetwork;
use dvs_container::network::ports::{self, EPHEMERAL, Scope, Settings};
use dvs_sys::error::SysError;
use dvs_sys::netlink::route;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(super) struct Ports {
    settings: Settings,
    /// Calls that may take a port until the next look.
    budget: AtomicUsize,
    held: Mutex<Held>,
    /// What the kernel was told to leave out.
    reserved: Mutex<BTreeSet<u16>>,
}

struct Held {
    standing: Standing,
    blocks: BTreeSet<u8>,
    /// What the kernel chooses from.
    range: (u16, u16),
}

impl Ports {
    pub(super) fn new(network: &DcNetwork, spans: bool, settings: Settings) -> Ports {
        let standing = Standing::new(&network.members, network.node);
        let blocks = BTreeSet::new();
        // A single node has all ports.
        let budget =
            if spans { standing.choose(&blocks, &Usage::default()).budget } else { usize::MAX };
        let held = Mutex::new(Held { standing, blocks, range: standing.share });
        Ports { settings, budget: budget.into(), held, reserved: Mutex::default() }
    }

    /// Counts a call that may take a port; false if it is time for a look.
    pub(super) fn spend(&self) -> bool {
        self.budget
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
            .is_ok()
    }
}

impl Member {
    /// Counts a call that may take a port, and sees to it that there is one. May wait for the server.
    pub(super) fn provide_port(&self) {
        let mut held = self.ports.held.lock().unwrap();
        if !self.ports.spend()
            && let Err(error) = self.review_ports(&mut held, true)
        {
            log::warn!("looking for free ephemeral ports: {error}");
        }
    }

    /// Leases a block as the share of a node that has none. The server takes it back when the node leaves.
    pub(super) fn lease_share(&self) -> Result<(), String> {
        let mut held = self.ports.held.lock().unwrap();
        let is_free =
            |block: &u8| self.routes.lock().unwrap().get(RouteKey::Block(*block)).is_none();
        // From the top: crowded nodes look for adjacent blocks from the bottom.
        for block in (0..ports::BLOCKS).rev().filter(is_free) {
            if self.ask(&Ask::Lease(block)).map_err(|error| error.to_string())? == Answer::Done {
                held.standing.share = ports::ports_of(block);
                return self.review_ports(&mut held, false).map_err(|error| error.to_string());
            }
        }
        Err("all blocks of ephemeral ports are in use; try again with fewer connections or nodes"
            .into())
    }

    /// Returns the blocks that are not needed any more.
    pub(super) fn return_blocks(&self) {
        // Who has the lock may wait for this thread to confirm a lease.
        if let Ok(mut held) = self.ports.held.try_lock()
            && !held.blocks.is_empty()
            && let Err(error) = self.review_ports(&mut held, false)
        {
            log::warn!("looking for unused ephemeral ports: {error}");
        }
    }

    fn review_ports(&self, held: &mut Held, may_lease: bool) -> std::io::Result<()> {
        let usage = self.usage()?;
        // In the range that it has, the kernel may choose a port at this very moment.
        let in_range = held.range.0..=held.range.1;
        held.blocks.retain(|block| {
            let needed = may_lease
                || in_range.contains(&ports::ports_of(*block).0)
                || !usage.is_unused(*block);
            if !needed {
                self.claims.lock().unwrap().holdings.give_back(*block);
                // Not waited for: a restarted server waits for this thread to register.
                self.transport.tell(&Ask::Return(*block));
            }
            needed
        });
        let standing = held.standing;
        let mut choice = standing.choose(&held.blocks, &usage);
        if choice.crowded && !may_lease {
            // The budget runs out as planned, and that call leases.
            return Ok(());
        }
        // Each block is asked for once at most.
        let mut asked = BTreeSet::new();
        'leasing: while choice.crowded {
            let routes = self.routes.lock().unwrap();
            let is_free =
                |block| !asked.contains(&block) && routes.get(RouteKey::Block(block)).is_none();
            let wanted = standing.wanted(held.blocks.len(), is_free);
            drop(routes);
            if wanted.is_empty() {
                break;
            }
            for block in wanted {
                asked.insert(block);
                match self.ask(&Ask::Lease(block)) {
                    Ok(Answer::Done) => {
                        // The claim of a closed socket would keep the block.
                        self.listen_for_ends(Protocol::Tcp);
                        held.blocks.insert(block);
                    }
                    Ok(_) => {}
                    Err(Unreachable) => break 'leasing,
                }
            }
            choice = standing.choose(&held.blocks, &usage);
        }
        self.ports.settings.choose_from(choice.range)?;
        held.range = choice.range;
        self.ports.budget.store(choice.budget, Ordering::Relaxed);
        Ok(())
    }

    fn usage(&self) -> Result<Usage, SysError> {
        let mut live = self.ports.reserved.lock().unwrap().clone();
        // Kernels before 6.8 do not list sockets that are only bound.
        live.extend(self.claims.lock().unwrap().by_port.keys().map(|(_, port)| port));
        let mut usage = Usage { taken: live.clone(), live };
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            self.list_sockets(protocol, |found| {
                usage.taken.insert(found.own.port());
                if !found.time_wait {
                    usage.live.insert(found.own.port());
                }
            })?;
        }
        Ok(usage)
    }

    /// Keeps the kernel from choosing ports that sockets of other nodes have.
    pub(super) fn reserve_ports(&self) {
        let mut reserved = self.ports.reserved.lock().unwrap();
        let mut wanted: BTreeSet<u16> =
            self.routes.lock().unwrap().ports_elsewhere(self.here()).collect();
        wanted.extend(
            self.moved().flows.ends().flat_map(|(end, _)| [end.own.port(), end.peer.port()]),
        );
        wanted.retain(|port| is_ephemeral(*port));
        if wanted != *reserved
            && let Err(error) = self.ports.settings.reserve(wanted.iter().copied())
        {
            log::warn!("reserving ports of other nodes: {error}");
        }
        *reserved = wanted;
    }

    /// The server's news of a way for datagrams.
    pub(super) fn change_route(&self, version: u64, key: RouteKey, node: Option<u16>) {
        let changes = self.routes.lock().unwrap().apply(version, key, node);
        let here = self.here();
        for change in changes {
            let (Change::Add(_, node) | Change::Remove(_, node)) = change;
            let rules = match key {
                // Without any rule a port is this node's, unless a wider rule gives it to another.
                RouteKey::Block(_) if node == here => continue,
                RouteKey::Port(port, Scope::AnyIpv4 | Scope::AnyIpv6)
                    if node == here && !is_ephemeral(port) =>
                {
                    continue;
                }
                RouteKey::Port(port, scope) => ports::bound_rules(here, node, port, scope),
                RouteKey::Block(block) => [Scope::AnyIpv4, Scope::AnyIpv6]
                    .map(|scope| ports::range_rules(node, ports::ports_of(block), scope))
                    .concat(),
            };
            let netlink = self.routing.lock().unwrap();
            for rule in rules.iter().filter(|rule| self.ipv6 || !rule.ipv6) {
                let (done, harmless) = match change {
                    Change::Add(..) => (route::add_rule(&netlink, rule), libc::EEXIST),
                    Change::Remove(..) => (route::remove_rule(&netlink, rule), libc::ENOENT),
                };
                if let Err(error) = done
                    && error.errno != harmless
                {
                    log::warn!("the way for datagrams to {key:?}: {error}");
                }
            }
        }
        self.reserve_ports();
    }
}

fn is_ephemeral(port: u16) -> bool {
    (EPHEMERAL.0..=EPHEMERAL.1).contains(&port)
}
