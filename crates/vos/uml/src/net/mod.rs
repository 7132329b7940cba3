//! Translates between the guest's IPv4 packets and sockets of the container.
//!
//! To the container's network the guest is thus an ordinary program, so named networks, published ports and the way
//! outside need nothing more. The guest has the container's address, and reaches the container's other programs at
//! [`CONTAINER`].

mod datagrams;
mod device;
mod tcp;

use crate::protocol::Ports;
use datagrams::Datagrams;
use device::Device;
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::poll::EventFd;
use smoltcp::wire::{IpProtocol, Ipv4Packet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tcp::Connections;

pub(crate) const GUEST: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The guest's router, and its name for the container's localhost.
pub(crate) const CONTAINER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
pub(crate) const GUEST_MAC: [u8; 6] = [2, 0, 10, 77, 0, 1];
pub(crate) const CONTAINER_MAC: [u8; 6] = [2, 0, 10, 77, 0, 2];
/// Larger datagrams are dropped, because fragments are not reassembled.
pub(crate) const MTU: usize = 9000;
/// Most packets that are read from the guest before the sockets get a turn.
const BATCH: usize = 64;
/// How long the end waits for peers that take none of the guest's last data.
const LINGER: Duration = Duration::from_secs(10);

/// Where the guest's packets for an address go.
fn outside_address(address: Ipv4Addr) -> Ipv4Addr {
    if address == CONTAINER { Ipv4Addr::LOCALHOST } else { address }
}

/// How the guest sees a peer's address.
fn inside_address(address: IpAddr) -> Ipv4Addr {
    match address.to_canonical() {
        IpAddr::V4(address) if !address.is_loopback() && address != GUEST => address,
        _ => CONTAINER,
    }
}

enum Order {
    Listen(Ports),
    Finish,
}

/// The translating thread.
pub(crate) struct Translator {
    orders: mpsc::SyncSender<Order>,
    wake: Arc<EventFd>,
    thread: JoinHandle<()>,
}

impl Translator {
    /// `device` carries one Ethernet frame in each message.
    pub(crate) fn start(device: OwnedFd) -> io::Result<Translator> {
        let (orders, received) = mpsc::sync_channel(16);
        let wake = Arc::new(EventFd::new()?);
        let (network, woken) = (Network::new(device)?, Arc::clone(&wake));
        let thread = std::thread::Builder::new()
            .name("network".into())
            .spawn(move || network.run(&received, &woken))?;
        Ok(Translator { orders, wake, thread })
    }

    /// Listens on exactly these ports for the guest.
    pub(crate) fn listen(&self, ports: Ports) {
        self.order(Order::Listen(ports));
    }

    /// Passes on the data that the guest has sent, and ends.
    pub(crate) fn finish(self) {
        self.order(Order::Finish);
        let _ = self.thread.join();
    }

    fn order(&self, order: Order) {
        let _ = self.orders.send(order);
        let _ = self.wake.signal();
    }
}

struct Network {
    device: Device,
    connections: Connections,
    datagrams: Datagrams,
}

impl Network {
    fn new(device: OwnedFd) -> io::Result<Network> {
        let mut device = Device::new(device)?;
        Ok(Network {
            connections: Connections::new(&mut device),
            datagrams: Datagrams::default(),
            device,
        })
    }

    fn run(mut self, orders: &mpsc::Receiver<Order>, wake: &EventFd) {
        // After `Finish`: the least unsent data so far, and when it last shrank.
        let mut finishing: Option<(usize, Instant)> = None;
        while self.turn(wake).is_ok() {
            for order in orders.try_iter() {
                match order {
                    Order::Listen(ports) => {
                        self.connections.listen(&ports.tcp);
                        self.datagrams.listen(ports.udp);
                    }
                    Order::Finish => finishing = Some((usize::MAX, Instant::now())),
                }
            }
            if let Some((least, progress)) = &mut finishing {
                match self.connections.unsent() {
                    0 => return,
                    unsent if unsent < *least => (*least, *progress) = (unsent, Instant::now()),
                    _ if progress.elapsed() > LINGER => return,
                    _ => {}
                }
            }
        }
    }

    /// Waits for traffic or a timer, for a second at most, and moves what can be moved.
    fn turn(&mut self, wake: &EventFd) -> io::Result<()> {
        // While the guest takes no packets, no timer can send one.
        let delay = self.connections.delay().filter(|_| !self.device.is_full());
        let timeout = delay.map_or(1000, |delay| delay.min(1000) as u32);
        let mut waited = vec![Poll::readable(wake.as_fd()), self.device.interest()];
        waited.extend(self.datagrams.interests(&self.device));
        let first_connection = waited.len();
        waited.extend(self.connections.interests());
        descriptor::poll(&mut waited, Some(timeout))?;
        let ready: Vec<i16> = waited.iter().map(|it| it.ready).collect();
        if ready[0] != 0 {
            wake.clear()?;
        }
        self.datagrams.serve(&ready[2..first_connection], &mut self.device);
        self.connections.serve(&ready[first_connection..], &mut self.device);
        for _ in 0..BATCH {
            let Some(packet) = self.device.read()? else { break };
            self.route(packet);
        }
        self.connections.advance(&mut self.device);
        self.device.flush();
        Ok(())
    }

    fn route(&mut self, packet: Vec<u8>) {
        let Ok(header) = Ipv4Packet::new_checked(&packet[..]) else { return };
        if header.src_addr() != GUEST || header.more_frags() || header.frag_offset() != 0 {
            return;
        }
        match header.next_header() {
            IpProtocol::Tcp => self.connections.receive(packet, &mut self.device),
            _ => self.datagrams.send(&header),
        }
    }
}
