//! Classifies the open files of a process tree. Works on running processes too.

use super::{Dumper, External, Member, Queues};
use crate::error::{Error, Result, busy, failed, shown, unsupported};
use crate::image::{DELETED, MAX_DESCRIPTORS};
use crate::proc::{self, Device};
use crate::{Origin, Sandbox};
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::netlink::diag::UnixSocket;
use dvs_sys::ptrace::{self, Shared};
use dvs_sys::{listener, pipe, process, socket_options, stat, task};
use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::time::Duration;

/// The kinds of anonymous inodes that can be recreated.
const ANONYMOUS: [&str; 5] = ["[eventpoll]", "[eventfd]", "[timerfd]", "[signalfd]", "inotify"];

const PIDFD: &[u8] = b"anon_inode:[pidfd]";

/// The descriptors of all processes outside the tree, including the caller's own.
pub(super) struct Outsiders {
    pub(super) processes: Vec<u32>,
    by_link: HashMap<Vec<u8>, Vec<(u32, i32)>>,
}

impl Outsiders {
    pub(super) fn read(sandbox: &dyn Sandbox, root: u32) -> Outsiders {
        // In this order, a child that is forked meanwhile is not taken for an outsider.
        let mut processes = sandbox.processes();
        let tree: HashSet<u32> = task::descendants(vec![root]).collect();
        processes.retain(|process| !tree.contains(process));
        let mut by_link: HashMap<_, Vec<_>> = HashMap::new();
        for process in processes.iter().copied().chain([std::process::id()]) {
            for (number, link) in proc::descriptors(process) {
                by_link.entry(link).or_default().push((process, number));
            }
        }
        Outsiders { processes, by_link }
    }

    pub(super) fn holders(&self, link: &[u8]) -> &[(u32, i32)] {
        self.by_link.get(link).map_or(&[], Vec::as_slice)
    }

    /// The descriptors that share this description. The caller's come last.
    pub(super) fn sharers(&self, process: u32, open: &Open) -> impl Iterator<Item = (u32, i32)> {
        self.holders(&open.path).iter().copied().filter(move |&(other, number)| {
            ptrace::share(process, other, Shared::File(open.number(), number)) == Ok(true)
        })
    }

    /// The first process that shares this description.
    pub(super) fn sharer(&self, process: u32, open: &Open) -> Option<u32> {
        self.sharers(process, open).next().map(|holder| holder.0)
    }

    /// Whether one of them has the same end of a pipe open.
    fn have_end(&self, open: &Open) -> bool {
        self.holders(&open.path).iter().any(|(process, number)| {
            let info = proc::text(*process, &format!("fdinfo/{number}"));
            let flags = info.and_then(|info| proc::number(&info, "flags:", 8));
            flags.is_ok_and(|flags| (flags as i32 ^ open.flags) & libc::O_ACCMODE == 0)
        })
    }

    /// Whether one of them has the file with this link text and inode open.
    pub(super) fn have_open(&self, link: &[u8], inode: u64) -> bool {
        self.holders(link).iter().any(|(process, number)| {
            let info = proc::text(*process, &format!("fdinfo/{number}"));
            info.and_then(|info| proc::number(&info, "ino:", 10)) == Ok(inode)
        })
    }
}

/// How an open file moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// Reopened by path. With `verify`, the path must lead to the same inode.
    Named {
        verify: bool,
    },
    /// A memfd or deleted file, copied by content.
    Object,
    Pipe,
    /// A Unix socket that no outsider holds. The kernel's description is added while frozen.
    Unix(Option<UnixSocket>),
    Anonymous(&'static str),
    /// With the pid inside the sandbox.
    PidFd(u32),
    /// A side of the pseudoterminal with this number.
    Master(u32),
    Slave(u32),
    External,
}

/// An open file description.
pub(super) struct Open {
    /// Index of the process, descriptor number and close-on-exec flag of each descriptor.
    pub(super) holders: Vec<(usize, i32, bool)>,
    pub(super) fd: OwnedFd,
    pub(super) path: Vec<u8>,
    /// The text of `fdinfo`.
    pub(super) info: String,
    pub(super) flags: i32,
    pub(super) position: u64,
    pub(super) device: Device,
    pub(super) inode: u64,
    pub(super) class: Class,
    /// What is queued in it cannot be copied.
    pub(super) must_be_empty: bool,
    /// The caller may be able to transfer that.
    pub(super) queue: Option<Queues>,
    /// The kernel's description of a Unix socket, while frozen.
    pub(super) unix: Option<UnixSocket>,
    /// Input waits in a connection that another process holds too.
    pub(super) is_contested: bool,
    /// See [`External::is_shared`].
    pub(super) is_shared: bool,
}

impl Open {
    /// Its number in its first holder.
    pub(super) fn number(&self) -> i32 {
        self.holders[0].1
    }

    pub(super) fn external(&self) -> Option<Result<External>> {
        (self.class == Class::External).then(|| {
            let fd = self.fd.try_clone().map_err(|error| failed(format!("dup: {error}")))?;
            Ok(External {
                number: self.number(),
                fd,
                flags: self.flags,
                position: self.position,
                path: self.path.clone(),
                is_shared: self.is_shared,
            })
        })
    }

    pub(super) fn is_directory(&self) -> bool {
        pipe::read(&self.fd, &mut []).is_err_and(|error| error.errno == libc::EISDIR)
    }

    /// The directory of a file that was created with `O_TMPFILE`.
    pub(super) fn tmpfile_directory(&self) -> Option<Vec<u8>> {
        self.directory().filter(|_| self.flags & libc::O_TMPFILE == libc::O_TMPFILE)
    }

    pub(super) fn directory(&self) -> Option<Vec<u8>> {
        Some(self.path[..=self.path.iter().rposition(|byte| *byte == b'/')?].to_vec())
    }

    pub(super) fn refuse<T>(&self, what: &str) -> Result<T> {
        unsupported(format!("descriptor {} is {what}", self.number()))
    }
}

pub(super) fn survey(
    dumper: &Dumper<'_>,
    members: &[Member],
    outsiders: &Outsiders,
) -> Result<Vec<Open>> {
    let mut opens: Vec<Open> = Vec::new();
    let mut by_link: HashMap<Vec<u8>, Vec<usize>> = HashMap::new();
    for (index, member) in members.iter().enumerate() {
        let (process, is_frozen) = (member.process(), member.status.tracer != 0);
        let Some(handle) =
            member.unless_in_flux(process::pidfd_open(process).map_err(Error::from))?
        else {
            continue;
        };
        let descriptors = proc::descriptors(process);
        if descriptors.len() > MAX_DESCRIPTORS {
            return unsupported(format!("it has more than {MAX_DESCRIPTORS} open descriptors"));
        }
        for (number, path) in descriptors {
            let (mut open, mount) = match read(process, &handle, (index, number), path) {
                Ok(read) => read,
                // A running process may close a descriptor at any time.
                Err(Error::Busy(_)) if !is_frozen => continue,
                Err(error) => return Err(error),
            };
            // What `/proc/PID` shows depends on the node. Most programs close such a file at once.
            if matches!(open.path.strip_prefix(b"/proc/"), Some([b'0'..=b'9', ..])) {
                if is_frozen {
                    return busy(format!("descriptor {number} is {}", shown(&open.path)));
                }
                continue;
            }
            let same_link = by_link.entry(open.path.clone()).or_default();
            let is_same =
                |at: &&usize| pipe::same_description(&opens[**at].fd, &open.fd) == Ok(true);
            if let Some(&at) = same_link.iter().find(is_same) {
                opens[at].holders.append(&mut open.holders);
                continue;
            }
            same_link.push(opens.len());
            let (device, file_system) = dumper.mounts.by_id(mount);
            open.device = device;
            open.class = match classify(dumper, process, &mut open, file_system, outsiders) {
                // The number may have been reused between reading the link and duplicating it.
                Err(_) if !is_frozen && task::target(&open.fd).as_ref() != Ok(&open.path) => {
                    continue;
                }
                class => class?,
            };
            opens.push(open);
        }
    }
    resolve_pipes(&mut opens);
    super::terminals::resolve(members, &mut opens, outsiders);
    Ok(opens)
}

/// Reads one descriptor. Also returns the id of its mount.
fn read(
    process: u32,
    handle: &OwnedFd,
    (index, number): (usize, i32),
    path: Vec<u8>,
) -> Result<(Open, u64)> {
    let info = proc::text(process, &format!("fdinfo/{number}"))?;
    let fd = match task::duplicate_descriptor(handle, number) {
        Err(error) if error.errno == libc::EBADF => return busy("a descriptor was closed"),
        fd => fd?,
    };
    let (flags, mount) =
        (proc::number(&info, "flags:", 8)? as i32, proc::number(&info, "mnt_id:", 10)?);
    let open = Open {
        holders: vec![(index, number, flags & libc::O_CLOEXEC != 0)],
        fd,
        path,
        flags: flags & !libc::O_CLOEXEC,
        position: proc::number(&info, "pos:", 10).unwrap_or(0),
        device: (0, 0),
        inode: proc::number(&info, "ino:", 10)?,
        info,
        class: Class::External,
        must_be_empty: false,
        queue: None,
        is_contested: false,
        unix: None,
        is_shared: false,
    };
    Ok((open, mount))
}

fn classify(
    dumper: &Dumper<'_>,
    process: u32,
    open: &mut Open,
    file_system: &str,
    outsiders: &Outsiders,
) -> Result<Class> {
    if open.path == PIDFD {
        return match pidfd_target(&open.info) {
            Some((process, _)) if outsiders.processes.contains(&process) => {
                open.refuse("a pidfd of a process outside the tree")
            }
            target => Ok(Class::PidFd(target.map_or(0, |(_, pid)| pid))),
        };
    }
    if let Some(name) = open.path.strip_prefix(b"anon_inode:") {
        let Some(kind) = ANONYMOUS.into_iter().find(|kind| kind.as_bytes() == name) else {
            return open.refuse(&format!("of kind {}, which cannot move", shown(name)));
        };
        if let Some(other) = outsiders.sharer(process, open) {
            let shared =
                format!("descriptor {} is an {kind} that another process shares", open.number());
            // The caller duplicates descriptors briefly, also under numbers that it has just closed.
            return if other == std::process::id() { busy(shared) } else { unsupported(shared) };
        }
        open.must_be_empty = kind == "inotify";
        return Ok(Class::Anonymous(kind));
    }
    if open.path.starts_with(b"pipe:") {
        open.is_shared = outsiders.have_end(open);
        return Ok(if outsiders.holders(&open.path).is_empty() {
            Class::Pipe
        } else {
            Class::External
        });
    }
    if open.path.starts_with(b"socket:") {
        return classify_socket(dumper.sandbox, open, outsiders);
    }
    if open.path.starts_with(b"/memfd:") {
        open.device =
            stat::fstat(&open.fd).map(|it| (libc::major(it.device), libc::minor(it.device)))?;
        return Ok(Class::Object);
    }
    if dumper.sandbox.keeps_inodes() && open.info.contains("\nlock:") {
        return open.refuse(super::locks::LOCAL_LOCK);
    }
    let is_deleted = open.path.ends_with(b" (deleted)");
    if is_deleted && open.flags & libc::O_PATH != 0 {
        return open.refuse("a deleted file that was opened with O_PATH");
    }
    if is_deleted
        && (file_system == "fuse" || dumper.sandbox.is_in_host_folder(&open.path, file_system))
        && pipe::capacity(&open.fd).is_err()
        && open.is_directory()
    {
        return open.refuse("a deleted directory");
    }
    match dumper.sandbox.origin(&open.path, file_system, open.inode) {
        Origin::Unsupported(what) => open.refuse(what),
        Origin::Unnamed if !dumper.sandbox.keeps_inodes() => Ok(Class::Object),
        Origin::Unnamed if outsiders.sharer(process, open).is_some() => Ok(Class::External),
        Origin::Unnamed => {
            open.path.clear();
            Ok(Class::Named { verify: true })
        }
        Origin::Local => {
            let is_stateless = |it: stat::Stat| {
                it.mode & libc::S_IFMT == libc::S_IFCHR && libc::major(it.rdev) == 1
            };
            let is_everywhere = ["proc", "sysfs", "cgroup", "cgroup2"].contains(&file_system)
                || stat::fstat(&open.fd).is_ok_and(is_stateless);
            Ok(if is_everywhere && !is_deleted {
                Class::Named { verify: false }
            } else {
                Class::External
            })
        }
        Origin::Shared | Origin::Deleted if pipe::capacity(&open.fd).is_ok() => {
            // A FIFO can get further readers and writers at any time.
            open.is_shared = open.flags & libc::O_ACCMODE == libc::O_RDONLY;
            Ok(Class::External)
        }
        Origin::Shared | Origin::Deleted if outsiders.sharer(process, open).is_some() => {
            Ok(Class::External)
        }
        Origin::Deleted if dumper.sandbox.keeps_inodes() => {
            open.path = open.tmpfile_directory().unwrap_or(DELETED.into());
            Ok(Class::Named { verify: true })
        }
        Origin::Shared if !is_deleted => Ok(Class::Named { verify: true }),
        _ if outsiders.have_open(&open.path, open.inode) => Ok(Class::External),
        Origin::Shared | Origin::Deleted => Ok(Class::Object),
    }
}

fn classify_socket(sandbox: &dyn Sandbox, open: &mut Open, outsiders: &Outsiders) -> Result<Class> {
    let info = SocketInfo::of(&open.fd)?;
    let holders = outsiders.holders(&open.path);
    let is_unix_stream = (info.family, info.kind) == (libc::AF_UNIX, libc::SOCK_STREAM);
    let is_connected_stream = is_unix_stream && inet::unix_peer(&open.fd).is_ok();
    let has_other_user = holders.iter().any(|holder| holder.0 != std::process::id());
    if is_connected_stream && !holders.is_empty() {
        open.is_contested =
            has_other_user && pipe::available(&open.fd).is_ok_and(|unread| unread > 0);
        return Ok(Class::External);
    }
    if has_other_user && listener::listens(&open.fd) || sandbox.is_remote_listener(&open.fd) {
        open.is_shared = true;
        return Ok(Class::External);
    }
    let shared = format!("descriptor {} is a socket that another process shares", open.number());
    match holders {
        [] => {}
        // The caller duplicates sockets briefly to answer trapped calls.
        [(only, _)] if *only == std::process::id() => return busy(shared),
        _ => return unsupported(format!("{shared}; move their common ancestor with --tree")),
    }
    if let Some(option) = socket_options::unmovable(&open.fd) {
        return open.refuse(&format!("a socket with {option}"));
    }
    let listens = listener::listens(&open.fd);
    open.must_be_empty = info.kind != libc::SOCK_STREAM || listens;
    open.queue = match info.family {
        libc::AF_UNIX => listens.then_some(Queues::All),
        _ => open.must_be_empty.then_some(Queues::Internet),
    };
    match (info.family, info.protocol) {
        (libc::AF_UNIX, _) => Ok(Class::Unix(None)),
        (libc::AF_INET | libc::AF_INET6, libc::IPPROTO_TCP | libc::IPPROTO_UDP) => {
            Ok(Class::External)
        }
        (family, _) => {
            let what = format!("a socket of family {family} that is not Unix, TCP or UDP");
            if family == libc::AF_NETLINK {
                // `getaddrinfo` opens one for a moment.
                return busy(format!("descriptor {} is {what}", open.number()));
            }
            open.refuse(&what)
        }
    }
}

/// The pids of a pidfd's process outside and inside the sandbox. `None` once it has been reaped.
fn pidfd_target(info: &str) -> Option<(u32, u32)> {
    let mut pids = info.lines().find_map(|line| line.strip_prefix("NSpid:"))?.split_whitespace();
    Some((pids.next()?.parse().ok()?, pids.next_back()?.parse().ok()?))
}

/// Checks that the pidfds of a frozen tree can be opened again, and that no other one would see a descendant end.
pub(super) fn check_pidfds(
    members: &[Member],
    opens: &[Open],
    outsiders: &Outsiders,
) -> Result<()> {
    let is_inside = |pid| {
        members.iter().any(|it| it.pid() == pid || it.zombies.iter().any(|zombie| zombie.0 == pid))
    };
    if let Some(open) =
        opens.iter().find(|it| matches!(it.class, Class::PidFd(pid) if !is_inside(pid)))
    {
        return busy(format!(
            "descriptor {} is a pidfd of a thread, or of a process that is gone",
            open.number()
        ));
    }
    for (holder, number) in outsiders.holders(PIDFD).iter().filter(|it| it.0 != std::process::id())
    {
        let target =
            proc::text(*holder, &format!("fdinfo/{number}")).ok().and_then(|it| pidfd_target(&it));
        if let Some((_, pid)) =
            target.filter(|it| members[1..].iter().any(|member| member.process() == it.0))
        {
            return unsupported(format!(
                "a process outside the tree has a pidfd of its descendant {pid}"
            ));
        }
    }
    Ok(())
}

/// A pipe moves with the tree if the tree has both ends, or the other end is closed.
fn resolve_pipes(opens: &mut [Open]) {
    let mut ends: HashMap<u64, [bool; 2]> = HashMap::new();
    for open in opens.iter().filter(|open| open.class == Class::Pipe) {
        ends.entry(open.inode).or_default()
            [usize::from(open.flags & libc::O_ACCMODE != libc::O_RDONLY)] = true;
    }
    for open in opens.iter_mut().filter(|open| open.class == Class::Pipe) {
        let events = dvs_sys::poll::one(&open.fd, 0, Some(Duration::ZERO)).unwrap_or(0);
        if ends[&open.inode] != [true; 2] && events & (libc::POLLHUP | libc::POLLERR) == 0 {
            open.class = Class::External;
        }
    }
}
