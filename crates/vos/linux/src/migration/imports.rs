//! The destination's side of external files.

use super::exports::network_error;
use super::messages::Exported;
use super::shared_files::Relay;
use crate::Personality;
use dvs_carry::{Local, LocalDescriptor};
use dvs_checkpoint::{Error, Image, Result, Supplied};
use dvs_container::launch::SocketRequest;
use dvs_net::Move;
use dvs_net::member::migration::{Port, SocketSettings};
use dvs_net::messages::Protocol;
use dvs_sys::error::SysError;
use dvs_sys::repair;
use std::collections::HashMap;
use std::os::fd::OwnedFd;

/// The sockets that were made for an arriving process. Dropping it silences its connections.
pub(super) struct Imports<'a> {
    personality: &'a Personality,
    /// The source node.
    from: u16,
    transfer: u64,
    pid: u32,
    ports: HashMap<u64, OwnedFd>,
    connections: Vec<(Move, OwnedFd)>,
}

impl Personality {
    fn socket_of(&self, protocol: Protocol, family: i32) -> Result<OwnedFd> {
        let request = if protocol == Protocol::Tcp {
            SocketRequest::Tcp(family)
        } else {
            SocketRequest::Udp(family)
        };
        Ok(self.launcher.socket(request).map_err(|errno| SysError::new("socket", errno))?)
    }

    /// Creates a socket of this kind in the container.
    pub(super) fn new_socket(&self, settings: &SocketSettings) -> Result<OwnedFd> {
        self.socket_of(settings.protocol, settings.family)
    }

    /// Creates a socket of this kind, with these options.
    pub(super) fn unbound_socket(&self, settings: &SocketSettings) -> Result<OwnedFd> {
        let socket = self.new_socket(settings)?;
        settings.apply(&socket)?;
        Ok(socket)
    }

    /// Creates a socket that takes a port over.
    pub(super) fn adopt_port(&self, port: &Port) -> Result<OwnedFd> {
        let socket = self.new_socket(&port.settings)?;
        match self.member()?.adopt_port(port, &socket) {
            Ok(()) => Ok(socket),
            Err(error) => Err(Error::Unsupported(format!(
                "the destination cannot take over one of its ports: {error}"
            ))),
        }
    }
}

impl<'a> Imports<'a> {
    pub(super) fn new(
        personality: &'a Personality,
        (from, transfer): (u16, u64),
        pid: u32,
    ) -> Self {
        Imports { personality, from, transfer, pid, ports: HashMap::new(), connections: Vec::new() }
    }

    pub(super) fn adopt_ports(&mut self, ports: &[Port]) -> Result<()> {
        for port in ports {
            let socket = self.personality.adopt_port(port)?;
            let copy = socket.try_clone().map_err(network_error)?;
            self.personality.migrations.adopted_ports.add(
                (self.from, self.transfer),
                port.cookie,
                copy,
            );
            self.ports.insert(port.cookie, socket);
        }
        Ok(())
    }

    pub(super) fn hold_connections(&mut self, connections: &[(Move, i32)]) -> Result<()> {
        for (step, family) in connections {
            let socket = self.personality.socket_of(Protocol::Tcp, *family)?;
            self.personality.member()?.hold(step, &socket).map_err(network_error)?;
            self.connections.push((*step, socket));
        }
        Ok(())
    }

    /// Makes the replacement for each external file. `local` are the stand-ins of the relayed ones.
    pub(super) fn supply(
        &mut self,
        (image, files): (&Image, &[Exported]),
        mut local: Vec<LocalDescriptor>,
    ) -> Result<Vec<Supplied>> {
        let missing = || Error::Failed("a descriptor was not transferred".into());
        let mut ports = std::mem::take(&mut self.ports);
        let mut connections = self.connections.iter();
        let mut supply = |(index, file): (usize, &Exported)| {
            let rejoin = |fd: OwnedFd| {
                let (relay, flags) = (Relay::of(file, &[]), image.external_flags(index));
                let shared = relay
                    .zip(flags)
                    .and_then(|it| self.personality.rejoin(self.pid, it.0, &fd, it.1));
                Ok(shared.map_or(Supplied::File(fd), Supplied::Shared))
            };
            Ok(Supplied::File(match file {
                Exported::Port(cookie) => ports.remove(cookie).ok_or_else(missing)?,
                Exported::Listener(passed) => {
                    let taken = self.personality.lending()?.take(self.from, passed);
                    return rejoin(
                        taken.map_err(|errno| SysError::new("sharing a listener", errno))?,
                    );
                }
                Exported::Unbound(settings) => self.personality.unbound_socket(settings)?,
                Exported::Connection(connection) | Exported::HalfClosed(connection, _) => {
                    let (_, socket) = connections.next().ok_or_else(missing)?;
                    connection.restore_silently(socket)?;
                    let halves =
                        if let Exported::HalfClosed(_, halves) = file { *halves } else { 0 };
                    self.personality.member()?.resume_with_halves(connection, socket, halves)?;
                    socket.try_clone().map_err(network_error)?
                }
                Exported::Original(original, flags) => {
                    let fd = self.personality.carrier()?.reclaim(*original, *flags);
                    let fd = fd.ok_or_else(|| {
                        Error::Busy(
                            "one of its descriptors is a named FIFO, or its other end is closing"
                                .into(),
                        )
                    })?;
                    return rejoin(fd);
                }
                Exported::Carried(number) => {
                    let at =
                        local.iter().position(|it| it.number == *number).ok_or_else(missing)?;
                    match local.swap_remove(at).what {
                        Local::Fd(fd) => fd,
                        Local::Open { path, flags, offset } => {
                            return Ok(Supplied::Path {
                                path,
                                flags: flags.cast_signed(),
                                offset: offset.unwrap_or(0),
                            });
                        }
                        Local::DuplicateOf(other) => {
                            return index_of(files, other)
                                .map(Supplied::SameAs)
                                .ok_or_else(missing);
                        }
                    }
                }
            }))
        };
        files.iter().enumerate().map(&mut supply).collect()
    }

    /// Lets the connections' frames through, after the commit.
    pub(super) fn release(&mut self) {
        self.personality.migrations.adopted_ports.take((self.from, self.transfer));
        for (step, socket) in self.connections.drain(..) {
            if let Ok(Err(error)) =
                self.personality.member().map(|member| member.release(&step, &socket))
            {
                log::error!("a connection did not survive a migration: {error}");
            }
        }
    }
}

/// The position of a relayed file among the external files.
pub(super) fn index_of(files: &[Exported], number: i32) -> Option<usize> {
    files.iter().position(|file| matches!(file, Exported::Carried(it) if *it == number))
}

impl Drop for Imports<'_> {
    fn drop(&mut self) {
        // The connections go on at the source, so closing these sockets must not end them.
        for (_, socket) in &self.connections {
            let _ = repair::silence(socket);
        }
    }
}
