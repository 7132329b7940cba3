//! The guest's network device, seen from outside as a source and sink of IPv4 packets.

use super::{CONTAINER_MAC, GUEST_MAC, MTU};
use dvs_sys::descriptor::Poll;
use smoltcp::phy::{self, DeviceCapabilities, Medium};
use smoltcp::time::Instant;
use socket2::Socket;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};

const ETHERNET_HEADER: usize = 14;
const ETHERTYPE_IPV4: [u8; 2] = [8, 0];
/// Frames that wait for the guest before senders are held back. Replies may fill twice as many.
const MAX_QUEUED: usize = 64;

pub(super) struct Device {
    socket: Socket,
    /// The packet that the TCP stack reads next.
    pub(super) incoming: Option<Vec<u8>>,
    outgoing: VecDeque<Vec<u8>>,
    buffer: Vec<u8>,
}

impl Device {
    pub(super) fn new(socket: OwnedFd) -> io::Result<Device> {
        let socket = Socket::from(socket);
        socket.set_nonblocking(true)?;
        Ok(Device {
            socket,
            incoming: None,
            outgoing: VecDeque::new(),
            buffer: vec![0; ETHERNET_HEADER + MTU],
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.outgoing.len() >= MAX_QUEUED
    }

    pub(super) fn interest(&self) -> Poll<'_> {
        let writable = if self.outgoing.is_empty() { 0 } else { libc::POLLOUT };
        Poll { fd: self.socket.as_fd(), wanted: libc::POLLIN | writable, ready: 0 }
    }

    /// The guest's next packet, if one waits. A frame of another protocol gives an empty one.
    pub(super) fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        match self.socket.read(&mut self.buffer) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                let rest = self.buffer[..count].get(ETHERNET_HEADER - 2..).unwrap_or_default();
                Ok(Some(rest.strip_prefix(&ETHERTYPE_IPV4).unwrap_or_default().to_vec()))
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Queues a packet of `length` bytes, which `fill` writes.
    pub(super) fn write<R>(&mut self, length: usize, fill: impl FnOnce(&mut [u8]) -> R) -> R {
        let mut frame = [&GUEST_MAC[..], &CONTAINER_MAC, &ETHERTYPE_IPV4].concat();
        frame.resize(ETHERNET_HEADER + length, 0);
        let result = fill(&mut frame[ETHERNET_HEADER..]);
        if self.outgoing.len() < 2 * MAX_QUEUED {
            self.outgoing.push_back(frame);
        }
        result
    }

    pub(super) fn flush(&mut self) {
        while let Some(frame) = self.outgoing.front()
            && !self.socket.send(frame).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        {
            self.outgoing.pop_front();
        }
    }
}

pub(super) struct Received(Vec<u8>);

impl phy::RxToken for Received {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

impl phy::TxToken for &mut Device {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: F) -> R {
        self.write(length, fill)
    }
}

impl phy::Device for Device {
    type RxToken<'a> = Received;
    type TxToken<'a> = &'a mut Device;

    fn receive(&mut self, _: Instant) -> Option<(Received, &mut Device)> {
        Some((Received(self.incoming.take()?), self))
    }

    fn transmit(&mut self, _: Instant) -> Option<&mut Device> {
        (!self.is_full()).then_some(self)
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        (capabilities.medium, capabilities.max_transmission_unit) = (Medium::Ip, MTU);
        capabilities
    }
}
