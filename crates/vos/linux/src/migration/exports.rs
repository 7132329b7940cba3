//! The source's side of external files: TCP and UDP sockets, and what `dvs_carry` relays.

use super::messages::{Exported, Step};
use super::source::{Link, Route};
use crate::Personality;
use crate::supervisor::seeks::shares_offset;
use dvs_carry::{CarriedDescriptor, Carrier, InheritedDescriptor, ProgramKey};
use dvs_checkpoint::{Error, External, Frozen, Result};
use dvs_net::lending::{Lending, Passed};
use dvs_net::member::migration::{Connection, Port, SocketSettings};
use dvs_net::{Member, Move};
use dvs_sys::error::SysError;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::{listener, pipe, repair};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How an external file moves.
enum Way {
    Port(Port),
    Connection(i32),
    Unbound,
    Listener,
    Relay,
}

/// The network state that has begun to move. Dropping it takes that back.
pub(super) struct Exports<'a> {
    personality: &'a Personality,
    route: Route,
    to: u16,
    user: u32,
    listeners: Vec<Passed>,
    ports: Vec<Port>,
    connections: Vec<(Move, OwnedFd)>,
    /// The check found a regular file that will be relayed, so the copy must trap `lseek`.
    pub(super) shares_offset: bool,
}

impl Personality {
    pub(super) fn carrier(&self) -> Result<&Carrier> {
        self.carry
            .carrier()
            .ok_or_else(|| Error::Unsupported("this container cannot relay descriptors".into()))
    }

    pub(super) fn member(&self) -> Result<&Member> {
        let member = self.network.as_ref().and_then(|network| network.member());
        member.ok_or_else(|| {
            Error::Unsupported(
                "it has TCP or UDP sockets, which move only with --network dc".into(),
            )
        })
    }

    pub(super) fn lending(&self) -> Result<Arc<Lending>> {
        self.member()?.lending().ok_or_else(|| network_error("the container has no other node"))
    }
}

pub(super) fn network_error(error: impl std::fmt::Display) -> Error {
    Error::Failed(error.to_string())
}

/// Input that has reached a stand-in terminal cannot be put back into the real one.
fn check_typed(file: &External) -> Result<()> {
    if file.path.starts_with(b"/dev/pts/") && dvs_sys::terminal::has_input(&file.fd) == Ok(true) {
        return Err(Error::Busy("its terminal has unread input".into()));
    }
    Ok(())
}

/// Waits until a stand-in pipe has passed its output on. After the commit, a full pipe would hold the process up for
/// as long as nobody reads.
fn await_output(file: &External) -> Result<()> {
    const TIMEOUT: Duration = Duration::from_millis(200);
    let (is_output, began) = (file.flags & libc::O_ACCMODE == libc::O_WRONLY, Instant::now());
    while is_output
        && file.path.starts_with(b"pipe:")
        && pipe::available(&file.fd).is_ok_and(|it| it > 0)
    {
        if began.elapsed() > TIMEOUT {
            return Err(Error::Busy(format!(
                "descriptor {} is a full pipe to another node, which nobody reads",
                file.number
            )));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Whether a process can store to a mapped file, which processes on other nodes may map too.
fn maps_shared_file(process: u32) -> bool {
    let maps = dvs_sys::task::text(process, "maps").unwrap_or_default();
    String::from_utf8_lossy(&maps).lines().any(|line| {
        let mut fields = line.split_ascii_whitespace();
        let is_file = |path: &str| {
            path.starts_with('/')
                && !["/dev/zero", "/SYSV", "/memfd:"].iter().any(|it| path.starts_with(it))
        };
        matches!(fields.nth(1), Some("rw-s" | "rwxs")) && fields.nth(3).is_some_and(is_file)
    })
}

impl<'a> Exports<'a> {
    pub(super) fn new(personality: &'a Personality, route: Route, to: u16, user: u32) -> Self {
        let (listeners, ports, connections) = Default::default();
        Exports {
            personality,
            route,
            to,
            user,
            listeners,
            ports,
            connections,
            shares_offset: false,
        }
    }

    /// Whether the destination gets real descriptors for the process's stand-ins.
    fn reclaims(&self) -> bool {
        self.route != Route::Depart
    }

    fn way(&self, file: &External) -> Result<Way> {
        if file.is_shared && file.path.starts_with(b"socket:") {
            // A process that leaves nothing behind must not depend on this node afterwards.
            if !self.personality.lending()?.is_stand_in(&file.fd) && self.reclaims() {
                return Err(Error::Unsupported(format!(
                    "descriptor {} is a listener that another process of its present node shares",
                    file.number
                )));
            }
            return Ok(Way::Listener);
        }
        let Some(info) = SocketInfo::of(&file.fd).ok().filter(|info| info.family != libc::AF_UNIX)
        else {
            return Ok(Way::Relay);
        };
        let member = self.personality.member()?;
        if !dvs_net::Sockets::has(member, &file.fd) {
            return Err(Error::Unsupported(format!(
                "descriptor {} is a socket that another node passed to it",
                file.number
            )));
        }
        let is_tcp = info.protocol == libc::IPPROTO_TCP;
        if repair::closed_halves(&file.fd).is_some() {
            Ok(Way::Connection(info.family))
        } else if inet::local_address(&file.fd)?.port() == 0 {
            Ok(Way::Unbound)
        } else if !is_tcp || listener::listens(&file.fd) {
            Ok(Way::Port(member.describe_port(&file.fd, self.user)?))
        } else {
            Err(Error::Busy(format!(
                "descriptor {} is a TCP socket that is connecting, only bound, or whose connection has ended",
                file.number
            )))
        }
    }

    fn original(&self, file: &External) -> Result<Exported> {
        let carrier = self.personality.carrier()?;
        let original = match self.route {
            Route::Return(key) => carrier.original_of(Personality::away_key(key), &file.fd),
            _ => carrier.origin_of(&file.fd).filter(|it| it.0 == self.to).map(|it| it.1),
        };
        let original = original.ok_or_else(|| {
            let reason = format!(
                "descriptor {} leads to another process or a device on its present node",
                file.number
            );
            // The other end of a pipe may belong to a child that is just starting, and the supervisor
            // duplicates a socket briefly to answer a trapped call.
            if file.path.starts_with(b"pipe:") || file.path.starts_with(b"socket:") {
                Error::Busy(reason)
            } else {
                Error::Unsupported(reason)
            }
        })?;
        Ok(Exported::Original(original, file.flags))
    }

    fn relay(
        &self,
        to: u16,
        program: ProgramKey,
        process: u32,
        files: Vec<(i32, External)>,
    ) -> Result<Vec<CarriedDescriptor>> {
        let inherited = |(number, External { fd, flags, position, path, .. })| {
            InheritedDescriptor { number, fd, flags: i32::cast_unsigned(flags), position, path }
        };
        // Standard output and error stay pipes, unless a lock in shared memory may guard them. Input that is sent ahead
        // would reach two readers.
        let is_guarded = dvs_sys::task::descendants(vec![process]).any(maps_shared_file);
        let is_input = |it: &External| it.flags & libc::O_ACCMODE == libc::O_RDONLY;
        let shared = files.iter().filter(|(_, it)| {
            it.is_shared && (it.number > libc::STDERR_FILENO || is_input(it) || is_guarded)
        });
        let exporter =
            self.personality.carrier()?.exporter().with_named_sockets().with_shared_memory();
        let exporter = exporter.with_shared_pipes(shared.map(|(number, _)| *number).collect());
        let exported =
            exporter.export_of(to, program, process, files.into_iter().map(inherited).collect());
        exported.map_err(|refusal| Error::Unsupported(refusal.to_string()))
    }

    /// Refuses the files of a running process that cannot move. Changes nothing.
    pub(super) fn check(&mut self, link: &Link<'_>, files: Vec<External>) -> Result<()> {
        let mut relayed = Vec::new();
        for file in files {
            let checked = match self.way(&file) {
                Ok(Way::Relay) if self.reclaims() => self.original(&file).map(drop),
                Ok(Way::Relay) => {
                    relayed.push((file.number, file));
                    continue;
                }
                way => way.map(drop),
            };
            // The freeze waits for what is only temporary.
            if !matches!(checked, Err(Error::Busy(_))) {
                checked?;
            }
        }
        // Placement numbers start far above those of transfers.
        let trial = ProgramKey { home: self.personality.config.node, number: link.number };
        let result = self.relay(link.to, trial, 0, relayed);
        self.personality.carry.withdraw(trial);
        self.shares_offset = shares_offset(&result?);
        Ok(())
    }

    fn is_moved(&self, port: &Port) -> bool {
        self.ports.iter().any(|moved| moved.cookie == port.cookie)
    }

    /// Hands the ports to the destination, while the process runs. True if any was new.
    pub(super) fn move_ports(&mut self, link: &Link<'_>, files: &[External]) -> Result<bool> {
        let port = |file| if let Ok(Way::Port(port)) = self.way(file) { Some(port) } else { None };
        let new: Vec<Port> =
            files.iter().filter_map(port).filter(|port| !self.is_moved(port)).collect();
        if new.is_empty() {
            return Ok(false);
        }
        self.ports.extend(new.clone());
        link.step(Step::Ports(new.clone()))?;
        let member = self.personality.member()?;
        new.iter().for_each(|port| member.withdraw_port(port));
        Ok(true)
    }

    /// Checks that the files of the frozen process can move at this instant.
    pub(super) fn check_frozen(&self, files: &[External]) -> Result<()> {
        files.iter().try_for_each(|file| match self.way(file)? {
            Way::Port(port) if !self.is_moved(&port) => {
                Err(Error::Busy("it keeps opening new ports".into()))
            }
            // Nothing drains an orphan's stand-ins at the commit, so its later output could overtake.
            Way::Relay
                if self.route == Route::Orphan
                    && file.flags & libc::O_ACCMODE == libc::O_WRONLY
                    && pipe::available(&file.fd).is_ok_and(|it| it > 0) =>
            {
                Err(Error::Busy(format!("descriptor {} has output that is not read", file.number)))
            }
            Way::Relay if self.reclaims() => self
                .original(file)
                .and_then(|_| check_typed(file))
                .and_then(|()| await_output(file)),
            _ => Ok(()),
        })
    }

    /// Checks once more, right before the commit, that no typed input would be left behind.
    pub(super) fn check_terminals(&self, frozen: &Frozen) -> Result<()> {
        if self.reclaims() { frozen.externals()?.iter().try_for_each(check_typed) } else { Ok(()) }
    }

    /// Exports the files of the frozen process. `program` is its placement, new or ending.
    pub(super) fn export(
        &mut self,
        link: &Link<'_>,
        (program, process): (ProgramKey, u32),
        files: Vec<External>,
    ) -> Result<(Vec<Exported>, Vec<CarriedDescriptor>)> {
        let ways = files.iter().map(|file| self.way(file)).collect::<Result<Vec<_>>>()?;
        let mut held = Vec::new();
        for (file, way) in files.iter().zip(&ways) {
            if let Way::Connection(family) = way {
                let step = self
                    .personality
                    .member()?
                    .begin_move(&file.fd, link.to)
                    .map_err(network_error)?;
                self.connections.push((step, file.fd.try_clone().map_err(network_error)?));
                held.push((step, *family));
            }
        }
        if !held.is_empty() {
            link.step(Step::Hold(held))?;
        }
        let (mut exported, mut relayed) = (Vec::new(), Vec::<(i32, External)>::new());
        let mut connections = self.connections.iter();
        for (file, way) in files.into_iter().zip(ways) {
            exported.push(match way {
                Way::Port(port) => Exported::Port(port.cookie),
                Way::Listener => {
                    let passed = self.personality.lending()?.pass(link.to, file.fd);
                    let passed =
                        passed.map_err(|errno| SysError::new("sharing a listener", errno))?;
                    self.listeners.push(passed.clone());
                    Exported::Listener(passed)
                }
                Way::Unbound => Exported::Unbound(SocketSettings::of(&file.fd)?),
                Way::Connection(_) => {
                    let (step, socket) = connections
                        .next()
                        .ok_or_else(|| network_error("a connection is missing"))?;
                    // The peer may have closed it since it was examined.
                    let redirected = self.personality.member()?.redirect(step, socket);
                    let dumped =
                        redirected.and_then(|()| Ok(Connection::dump_with_halves(socket)?));
                    match dumped.map_err(|error| Error::Busy(error.to_string()))? {
                        (connection, 0) => Exported::Connection(Box::new(connection)),
                        (connection, halves) => Exported::HalfClosed(Box::new(connection), halves),
                    }
                }
                Way::Relay if self.reclaims() => self.original(&file)?,
                Way::Relay => {
                    // Two processes of a tree can have different files under one number.
                    let is_free = |number: &i32| relayed.iter().all(|(taken, _)| taken != number);
                    let number = (file.number..).find(is_free).unwrap_or(file.number);
                    relayed.push((number, file));
                    Exported::Carried(number)
                }
            });
        }
        let carried = if self.reclaims() {
            Vec::new()
        } else {
            self.relay(link.to, program, process, relayed)?
        };
        if shares_offset(&carried) && !self.shares_offset {
            return Err(Error::Busy("it began to share an open file during the move".into()));
        }
        Ok((exported, carried))
    }

    /// Leaves the ports and connections with the destination.
    pub(super) fn commit(&mut self) {
        self.listeners.clear();
        self.ports.clear();
        self.connections.clear();
    }

    /// Takes the ports back. True if any had moved.
    pub(super) fn reclaim_ports(&mut self) -> bool {
        let ports = std::mem::take(&mut self.ports);
        for port in &ports {
            if let Ok(Err(error)) =
                self.personality.member().map(|member| member.reclaim_port(port))
            {
                log::error!("a port did not survive a failed migration: {error}");
            }
        }
        !ports.is_empty()
    }

    /// Takes the connections back. It must happen before the process resumes.
    pub(super) fn keep_connections(&mut self) {
        for (step, socket) in self.connections.drain(..) {
            if let Ok(Err(error)) =
                self.personality.member().map(|member| member.keep_connection(&step, &socket))
            {
                log::error!("a connection did not survive a failed migration: {error}");
            }
        }
    }
}

impl Drop for Exports<'_> {
    fn drop(&mut self) {
        if let Ok(lending) = self.personality.lending() {
            self.listeners.iter().for_each(|passed| lending.take_back(self.to, passed));
        }
        self.reclaim_ports();
    }
}
