//! The external files of a checkpoint: standard streams, ports, and connections between its processes.

use super::exports::network_error;
use crate::Personality;
use dvs_checkpoint::{Error, External, Frozen, Restorer, Result, StreamEnd, Supplied};
use dvs_net::handover::Token;
use dvs_net::member::migration::{Connection, Datagram, Port, SocketSettings, take_datagrams};
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::{listener, pipe, repair, task};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

/// An external file in a checkpoint.
#[derive(Serialize, Deserialize)]
pub(super) enum Stored {
    /// The container's standard input, output or error.
    Standard(u8),
    Port(Port),
    /// One end of a connection whose other end is in the checkpoint too.
    Connection(Box<Connection>),
    /// An unused socket, or a connection that cannot outlive the container.
    Closed(SocketSettings),
    /// A connection with these [closed halves](repair::closed_halves). Its peer may have closed its socket.
    HalfClosed(Box<Connection>, u8),
    /// A UDP port at which these wait.
    Datagrams(Port, Vec<Datagram>),
    /// A Unix connection to another tree.
    Stream(Box<StreamEnd>),
    /// A connection of a moving container to the outside; see [`dvs_net::handover`].
    Outside {
        token: Token,
        settings: SocketSettings,
        addresses: [SocketAddr; 2],
        is_shut_down: bool,
    },
}

/// Connections in repair mode. Dropping the list lets them go on.
#[derive(Default)]
pub(super) struct Silenced(pub(super) Vec<OwnedFd>);

impl Drop for Silenced {
    fn drop(&mut self) {
        for error in self.0.iter().filter_map(|socket| repair::resume(socket).err()) {
            log::error!("a connection did not survive a checkpoint: {error}");
        }
    }
}

/// Refuses pipes that leave a tree and are not the container's standard streams.
fn check_pipes(trees: &[Vec<External>], roots: &[&Frozen]) -> Result<()> {
    let end = |file: &External| (file.path.clone(), file.flags & libc::O_ACCMODE);
    let is_foreign = |file: &External| {
        file.path.starts_with(b"pipe:") && trees[0].iter().all(|first| end(first) != end(file))
    };
    match trees.iter().zip(roots).find(|(files, _)| files.iter().any(is_foreign)) {
        None => Ok(()),
        Some((_, root)) => Err(Error::Busy(format!(
            "process {}, which is outside its first program's tree, has a pipe to another tree or node, or to a dvs exec command without -d; redirect its input and output",
            root.pid()
        ))),
    }
}

/// Refuses a standard input with unread data.
fn check_input(file: &External) -> Result<()> {
    let is_input =
        file.path.starts_with(b"pipe:") && file.flags & libc::O_ACCMODE == libc::O_RDONLY;
    if is_input && pipe::available(&file.fd)? > 0 {
        return Err(Error::Busy(
            "it has input that it has not read yet; try again when it has caught up".into(),
        ));
    }
    Ok(())
}

/// Whether a row of `/proc/net/tcp` is a connection inside the container whose data no descriptor reaches: it has not
/// been accepted yet, or was closed before its peer could take everything.
fn is_unowned(row: &str) -> bool {
    let [_, own, peer, state, queues, _, _, _, _, inode, ..] =
        Vec::from_iter(row.split_whitespace())[..]
    else {
        return false;
    };
    let [own, peer] = [own, peer].map(|it| it.split(':').next().unwrap_or_default());
    // The bytes of an IPv4 address are reversed.
    let is_inside = own == peer || own.ends_with("7F") && peer.ends_with("7F");
    let has_data =
        queues.split(':').next().and_then(|it| u32::from_str_radix(it, 16).ok()) > Some(1);
    // ESTABLISHED, SYN_RECV, CLOSE_WAIT.
    inode == "0" && is_inside && (["01", "03", "08"].contains(&state) || has_data)
}

/// Refuses the frozen container of a process while it has such a connection.
fn check_connections(process: u32) -> Result<()> {
    let tables =
        ["net/tcp", "net/tcp6"].map(|name| task::text(process, name).unwrap_or_default()).concat();
    if String::from_utf8_lossy(&tables).lines().any(is_unowned) {
        return Err(Error::Busy(
            "a connection inside it waits to be accepted, or to deliver its last bytes".into(),
        ));
    }
    Ok(())
}

/// The two addresses of a TCP connection.
fn addresses(file: &External) -> Option<[SocketAddr; 2]> {
    repair::closed_halves(&file.fd)?;
    let both = [inet::local_address(&file.fd).ok()?, inet::peer_address(&file.fd).ok()?];
    Some(both.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port())))
}

/// Describes a socket that is closed in an ordinary checkpoint.
fn store_outside(
    file: &External,
    settings: SocketSettings,
    connections: &[[SocketAddr; 2]],
    outside: &mut Vec<(Token, OwnedFd)>,
) -> Result<Stored> {
    let has_one_tree = |own| connections.iter().filter(|it| **it == own).count() == 1;
    // After its own shutdown for reading, a socket cannot be read to the peer's end.
    let can_drain = |halves: &u8| halves & (repair::READING | repair::FIN) != repair::READING;
    let halves = repair::closed_halves(&file.fd).filter(can_drain);
    let Some(halves) = halves.filter(|_| addresses(file).is_some_and(has_one_tree)) else {
        return Ok(Stored::Closed(settings));
    };
    let token = RandomState::new().hash_one(outside.len());
    outside.push((token, file.fd.try_clone().map_err(network_error)?));
    let addresses = [inet::local_address(&file.fd)?, inet::peer_address(&file.fd)?];
    Ok(Stored::Outside { token, settings, addresses, is_shut_down: halves & repair::WRITING != 0 })
}

fn cannot_hold(file: &External) -> Error {
    let is_relayed = file
        .path
        .get(1..)
        .is_some_and(|it| it.starts_with(dvs_fs_client::attach::NAME_PREFIX.as_bytes()));
    let path = String::from_utf8_lossy(&file.path).escape_debug().to_string();
    let path = if is_relayed {
        "a file that an orphan has inherited from another node".into()
    } else {
        path
    };
    Error::Unsupported(format!(
        "descriptor {} is {path}, which a checkpoint cannot hold",
        file.number
    ))
}

impl Personality {
    /// Describes the external files of each frozen tree. `process` is one of theirs. With `outside`, the
    /// connections to the outside are added there instead of being stored as closed.
    pub(super) fn store_files(
        &self,
        process: u32,
        trees: &[&Frozen],
        silenced: &mut Silenced,
        mut outside: Option<&mut Vec<(Token, OwnedFd)>>,
        carries_input: bool,
    ) -> Result<Vec<Vec<Stored>>> {
        let externals = trees.iter().map(|it| it.externals()).collect::<Result<Vec<_>>>()?;
        check_pipes(&externals, trees)?;
        if !carries_input {
            externals.iter().flatten().try_for_each(check_input)?;
        }
        if self.member().is_ok() {
            check_connections(process)?;
        }
        let connections = Vec::from_iter(externals.iter().flatten().filter_map(addresses));
        let mut all = Vec::new();
        for (frozen, files) in trees.iter().zip(&externals) {
            let store = |(index, file)| match frozen.stream_end(index)? {
                Some(end) => Ok(Stored::Stream(Box::new(end))),
                None => match (self.store_file(file, &connections, silenced)?, &mut outside) {
                    (Stored::Closed(settings), Some(outside)) => {
                        store_outside(file, settings, &connections, outside)
                    }
                    (stored, _) => Ok(stored),
                },
            };
            all.push(files.iter().enumerate().map(store).collect::<Result<Vec<_>>>()?);
        }
        let ends = stream_ends(all.iter().flatten());
        let is_alone =
            |it: &Stored| matches!(it, Stored::Stream(end) if !ends.contains_key(&end.peer));
        match all
            .iter()
            .flatten()
            .zip(externals.iter().flatten())
            .find(|(stored, _)| is_alone(stored))
        {
            Some((_, file)) => Err(cannot_hold(file)),
            None => Ok(all),
        }
    }

    fn store_file(
        &self,
        file: &External,
        connections: &[[SocketAddr; 2]],
        silenced: &mut Silenced,
    ) -> Result<Stored> {
        if file.path.starts_with(b"pipe:") {
            let is_input = file.flags & libc::O_ACCMODE == libc::O_RDONLY;
            return Ok(Stored::Standard(if is_input { 0 } else { 1 + u8::from(file.number == 2) }));
        }
        let info = SocketInfo::of(&file.fd).ok().filter(|info| info.family != libc::AF_UNIX);
        let (info, member) = (info.ok_or_else(|| cannot_hold(file))?, self.member()?);
        let own = inet::local_address(&file.fd)?;
        let is_inside =
            |[own, peer]: [SocketAddr; 2]| own.ip() == peer.ip() || peer.ip().is_loopback();
        let has_peer = |[own, peer]: [SocketAddr; 2]| {
            let has_ended =
                || repair::closed_halves(&file.fd).is_some_and(|it| it & repair::FIN != 0);
            connections.contains(&[peer, own]) || is_inside([own, peer]) && has_ended()
        };
        if addresses(file).is_some_and(has_peer) {
            silenced.0.push(file.fd.try_clone().map_err(network_error)?);
            Ok(
                match Connection::dump_with_halves(&file.fd)
                    .map_err(|error| Error::Busy(error.to_string()))?
                {
                    (connection, 0) => Stored::Connection(Box::new(connection)),
                    (connection, halves) => Stored::HalfClosed(Box::new(connection), halves),
                },
            )
        } else if listener::listens(&file.fd) {
            Ok(Stored::Port(member.describe_port(&file.fd, 0)?))
        } else if info.protocol == libc::IPPROTO_UDP && own.port() != 0 {
            let (port, datagrams) = (member.describe_port(&file.fd, 0)?, take_datagrams(&file.fd));
            member.repeat_datagrams(self.config.node, &file.fd, &datagrams);
            Ok(if datagrams.is_empty() {
                Stored::Port(port)
            } else {
                Stored::Datagrams(port, datagrams)
            })
        } else if addresses(file).is_some_and(is_inside) {
            Err(Error::Busy(format!(
                "descriptor {} is a connection that another node relays",
                file.number
            )))
        } else if listener::last_peer(&file.fd).is_ok_and(|peer| is_inside([own, peer]))
            && pipe::available(&file.fd).is_ok_and(|unread| unread > 0)
        {
            Err(Error::Busy(format!(
                "descriptor {} is a connection that has ended, with unread data",
                file.number
            )))
        } else {
            Ok(Stored::Closed(SocketSettings::of(&file.fd)?))
        }
    }

    /// Makes the replacements for the files of all trees. The peers of outside connections are added to `outside`.
    pub(super) fn supply_files(
        &self,
        restorers: &[&Restorer<'_>],
        files: &[&Stored],
        standard: &[OwnedFd],
        outside: &mut Vec<(Token, OwnedFd)>,
    ) -> Result<Vec<Supplied>> {
        let (mut made, mut peers, ends) =
            (Vec::new(), HashMap::new(), stream_ends(files.iter().copied()));
        for file in files {
            made.push(match file {
                Stored::Standard(number) => {
                    let stream = standard
                        .get(usize::from(*number))
                        .ok_or_else(|| network_error("a standard stream is missing"))?;
                    stream.try_clone().map_err(network_error)?
                }
                Stored::Port(port) => self.adopt_port(port)?,
                Stored::Datagrams(port, datagrams) => {
                    let socket = self.adopt_port(port)?;
                    self.member()?.repeat_datagrams(self.config.node, &socket, datagrams);
                    socket
                }
                Stored::Connection(connection) | Stored::HalfClosed(connection, _) => {
                    self.new_socket(connection.settings())?
                }
                Stored::Outside { settings, .. } => self.new_socket(settings)?,
                Stored::Closed(settings) => self.unbound_socket(settings)?,
                Stored::Stream(end) => match peers.remove(&end.inode) {
                    Some(socket) => socket,
                    None => {
                        let peer = ends
                            .get(&end.peer)
                            .ok_or_else(|| network_error("the peer of a connection is missing"))?;
                        let [own, other] = Restorer::connect(restorers, [end, peer])?;
                        peers.insert(end.peer, other);
                        own
                    }
                },
            });
        }
        // Ports come first, and no end may send before its peer exists.
        let connections = || {
            files.iter().zip(&made).filter_map(|(file, socket)| match file {
                Stored::Connection(it) => Some((it, 0, socket)),
                Stored::HalfClosed(it, halves) => Some((it, *halves, socket)),
                _ => None,
            })
        };
        connections()
            .try_for_each(|(connection, _, socket)| connection.restore_silently(socket))?;
        for (connection, halves, socket) in connections() {
            self.member()?.resume_with_halves(connection, socket, halves)?;
        }
        for (file, socket) in files.iter().zip(&made) {
            if let Stored::Outside { token, settings, addresses, is_shut_down } = file {
                outside.push((*token, self.member()?.reconnect(socket, settings, *addresses)?));
                if *is_shut_down {
                    dvs_sys::socket::end_writing(socket);
                }
            }
        }
        Ok(made.into_iter().map(Supplied::File).collect())
    }
}

/// By inode number.
fn stream_ends<'a>(files: impl Iterator<Item = &'a Stored>) -> HashMap<u32, &'a StreamEnd> {
    files
        .filter_map(
            |it| if let Stored::Stream(end) = it { Some((end.inode, &**end)) } else { None },
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inside_connections_without_a_descriptor_count() {
        let row = |peer, state, unsent, inode| {
            is_unowned(&format!(
                "1: 0100007F:0050 {peer}:9C40 {state} {unsent}:00000005 00:00000000 00000000 0 0 {inode} 1"
            ))
        };
        assert!(row("0200007F", "01", "00000000", 0) && row("0100007F", "04", "00000009", 0));
        assert!(!row("0100007F", "01", "00000000", 77) && !row("020200C0", "01", "00000000", 0));
        assert!(!row("0100007F", "06", "00000000", 0) && !is_unowned("sl local_address"));
    }
}
