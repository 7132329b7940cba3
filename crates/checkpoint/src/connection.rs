//! The names and credentials that the two ends of a Unix connection show.
//!
//! The kernel records them in `listen`, `connect` and `socketpair`, so the restored processes repeat those calls.

use crate::Sandbox;
use crate::creator::Creator;
use crate::error::{Error, Result, busy, failed, shown};
use crate::tracee::{DATA, Tracee, syscall};
use dvs_sys::{descriptor, inet, listener};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::hash_map::{Entry, HashMap};
use std::os::fd::{AsFd, OwnedFd};

const SO_PEERGROUPS: i32 = 59;
/// Most supplementary groups of a peer.
const MAX_GROUPS: u64 = 1024;

/// What `SO_PEERCRED` and `SO_PEERGROUPS` show.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Peer {
    pid: u32,
    ids: [u32; 2],
    /// An array of `gid_t`.
    groups: ByteBuf,
}

/// One end of a connection, as its holder sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    holder: u32,
    name: ByteBuf,
    /// It came from `accept`, and has its listener's name.
    pub(crate) is_accepted: bool,
    peer: Peer,
}

/// Whether a name has the form that the kernel chooses, as for `SO_PASSCRED`.
pub(crate) fn is_automatic(name: &[u8]) -> bool {
    matches!(name, [0, digits @ ..] if digits.len() == 5 && digits.iter().all(u8::is_ascii_hexdigit))
}

impl Endpoint {
    /// Reads the socket with this number. `is_accepted` judges its name.
    pub(crate) fn read(
        holder: &Tracee,
        (number, name): (i32, Vec<u8>),
        is_accepted: impl Fn(&[u8]) -> bool,
    ) -> Result<Endpoint> {
        let option = |option: i32, capacity: u64| -> Result<Vec<u8>> {
            let length = holder.put(&[capacity])?;
            syscall!(holder, SYS_getsockopt, number, libc::SOL_SOCKET, option, DATA + 8, length)?;
            holder.read(DATA + 8, holder.words::<1>(length)?[0] as usize)
        };
        option(libc::SO_PEERCRED, 12)?;
        let [pid_and_user, group] = holder.words(DATA + 8)?;
        let peer = Peer {
            pid: pid_and_user as u32,
            ids: [(pid_and_user >> 32) as u32, group as u32],
            groups: option(SO_PEERGROUPS, 4 * MAX_GROUPS)?.into(),
        };
        let (holder, is_accepted) = (syscall!(holder, SYS_getpid)? as u32, is_accepted(&name));
        Ok(Endpoint { holder, name: name.into(), is_accepted, peer })
    }

    /// The other end, which is closed and had this name.
    pub(crate) fn closed_peer(&self, name: Vec<u8>) -> Endpoint {
        let is_accepted = !name.is_empty() && !is_automatic(&name) && !self.is_accepted;
        Endpoint { name: name.into(), is_accepted, ..self.clone() }
    }
}

/// Creates the connections of one restore.
pub(crate) struct Connector<'a> {
    sandbox: &'a dyn Sandbox,
    /// The restored processes with their pids. There is at least one.
    processes: Vec<(u32, &'a Tracee)>,
    /// The listeners that stand in for paths, by type and name.
    listeners: HashMap<(i32, ByteBuf), OwnedFd>,
}

impl<'a> Connector<'a> {
    pub(crate) fn new(sandbox: &'a dyn Sandbox, processes: Vec<(u32, &'a Tracee)>) -> Self {
        Connector { sandbox, processes, listeners: HashMap::new() }
    }

    /// Runs `call` with the pid and credentials that the peer of one end has seen. The end's holder stands in for a
    /// relay, whose pid is 0 or 1.
    fn as_creator<T>(
        &self,
        (ends, index): (&[Endpoint; 2], usize),
        call: impl Fn(&Tracee) -> Result<T>,
    ) -> Result<T> {
        let Peer { pid, ids, groups } = &ends[1 - index].peer;
        let find = |pid| self.processes.iter().find(|it| it.0 == pid);
        let restored = find(*pid).or(find(ends[index].holder)).unwrap_or(&self.processes[0]);
        let is_missing = *pid > 1 && restored.0 != *pid;
        let creator =
            is_missing.then(|| Creator::new(self.sandbox, restored.1, *pid)).transpose()?;
        let tracee = creator.as_ref().and_then(Creator::tracee).unwrap_or(restored.1);
        let own =
            tracee.read(DATA, 4 * syscall!(tracee, SYS_getgroups, MAX_GROUPS, DATA)? as usize)?;
        let set_groups = |list: &[u8]| -> Result<u64> {
            Ok(syscall!(tracee, SYS_setgroups, list.len() / 4, tracee.put_string(list)?)?)
        };
        // A rootless node cannot set groups, and has none that grant anything.
        let has_changed = own != groups[..] && set_groups(groups).is_ok();
        let result = match tracee.as_user(*ids, || call(tracee)) {
            // A ghost that has dropped its privileges. Its own ids grant nothing new.
            Err(error) if error.errno == libc::EPERM && !is_missing => call(tracee),
            result => result.map_err(Error::from).flatten(),
        };
        if has_changed {
            set_groups(&own)?;
        }
        result
    }

    /// Creates two connected sockets.
    pub(crate) fn connect(&mut self, kind: i32, ends: &[Endpoint; 2]) -> Result<[OwnedFd; 2]> {
        let sockets = match ends.iter().position(|it| it.is_accepted) {
            Some(server) => {
                let mut sockets = self.accept(kind, ends, server)?;
                sockets.rotate_left(server);
                sockets
            }
            None => self.as_creator((ends, 1), |tracee| {
                syscall!(tracee, SYS_socketpair, libc::AF_UNIX, kind, 0, DATA)?;
                tracee.take_pair()
            })?,
        };
        for (socket, end) in sockets.iter().zip(ends) {
            if !end.is_accepted && is_automatic(&end.name) {
                bind(socket, &end.name)?;
            }
        }
        Ok(sockets)
    }

    /// Returns the accepted end and the client's.
    fn accept(&mut self, kind: i32, ends: &[Endpoint; 2], server: usize) -> Result<[OwnedFd; 2]> {
        let (name, root) = (&ends[server].name, self.processes[0].1);
        let new_socket = || root.take(syscall!(root, SYS_socket, libc::AF_UNIX, kind, 0)?);
        let is_abstract = name.first() == Some(&0);
        let _exclusive = is_abstract.then(|| self.sandbox.delay_connects());
        let listening = if is_abstract {
            new_socket().and_then(|socket| bind(&socket, name).map(|()| socket))?
        } else {
            let hidden = match self.listeners.entry((kind, name.clone())) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(self.sandbox.hidden_listener(kind, name)?),
            };
            hidden.try_clone().map_err(|error| failed(format!("dup: {error}")))?
        };
        self.as_creator((ends, server), |tracee| {
            with_descriptor(tracee, &listening, |number| {
                Ok(syscall!(tracee, SYS_listen, number, 0)?)
            })
        })?;
        // With a backlog of 0, this connect fails if a program's has come first.
        let client = new_socket()?;
        descriptor::set_nonblocking(client.as_fd(), true)?;
        let file = (!is_abstract).then(|| listener::file_of(&listening)).transpose()?;
        self.as_creator((ends, 1 - server), |tracee| {
            let connect = |name: &[u8]| {
                let address = inet::unix_address(name);
                with_descriptor(tracee, &client, |number| {
                    let at = tracee.put_string(&address)?;
                    Ok(syscall!(tracee, SYS_connect, number, at, address.len())?)
                })
            };
            match &file {
                Some(file) => with_descriptor(tracee, file, |number| {
                    connect(format!("/proc/self/fd/{number}").as_bytes())
                }),
                None => connect(name),
            }
        })?;
        Ok([inet::accept(&listening)?, client])
    }
}

fn bind(socket: &OwnedFd, name: &[u8]) -> Result<()> {
    match inet::bind(socket, &inet::unix_address(name)) {
        Err(error) if error.errno == libc::EADDRINUSE => {
            busy(format!("the socket name @{} is in use on the destination", shown(&name[1..])))
        }
        result => Ok(result?),
    }
}

/// Lends a descriptor to a tracee.
fn with_descriptor<T>(
    tracee: &Tracee,
    fd: &OwnedFd,
    work: impl FnOnce(u64) -> Result<T>,
) -> Result<T> {
    let number = tracee.give(fd.as_fd())?;
    let result = work(number);
    syscall!(tracee, SYS_close, number)?;
    result
}
