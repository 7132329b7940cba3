//! The file server's end: reports a volume's changes while a snapshot listens for them.

use super::{CHANGING, PASSTHROUGH, Report, short_path};
use dvs_api::sync::lock;
use dvs_api::wire;
use dvs_fs::tree::host::mirror::{Edit, Mutation, Tap};
use dvs_sys::filelock::share_byte;
use serde_bytes::ByteBuf;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread::{self, ThreadId};
use std::time::Duration;

/// How long a change waits for a snapshot that hangs or is stopped. That snapshot then fails.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How often a change looks for a snapshot before it takes the socket for an abandoned one.
const MAX_ATTEMPTS: usize = 3;

/// One file server's tap of one volume.
#[derive(Debug)]
pub struct VolumeTap {
    /// Missing if it cannot be read. Then every change makes a running snapshot fail.
    root: Option<File>,
    socket: PathBuf,
    passes_writes: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The changes under way that are not reported. [`CHANGING`] is locked while there are any.
    unreported: usize,
    /// The changes under way that are reported, each with its connection unless that has failed.
    reported: HashMap<ThreadId, Option<UnixStream>>,
    idle: Vec<UnixStream>,
}

impl VolumeTap {
    /// `socket` is where snapshots of the folder listen. Without `passes_writes`, passthrough is never allowed.
    #[must_use]
    pub fn new(root: &Path, socket: PathBuf, passes_writes: bool) -> VolumeTap {
        VolumeTap { root: File::open(root).ok(), socket, passes_writes, state: Mutex::default() }
    }

    fn count_unreported(&self, begins: bool) {
        let mut state = lock(&self.state);
        state.unreported = if begins { state.unreported + 1 } else { state.unreported - 1 };
        if state.unreported == usize::from(begins) {
            // On a file system without locks, the snapshot's own test of this lock fails.
            let _ = self.root.as_ref().map(|root| share_byte(root, CHANGING, begins));
        }
    }

    /// Begins an unreported change, unless a snapshot listens. A snapshot binds and then tests the lock, so with the
    /// opposite order here at least one side sees the other.
    fn begin_unreported(&self) -> bool {
        self.count_unreported(true);
        if self.socket.symlink_metadata().is_err_and(|it| it.kind() == ErrorKind::NotFound) {
            lock(&self.state).idle.clear();
            return true;
        }
        self.count_unreported(false);
        false
    }

    /// A connection on which the snapshot has granted a change.
    fn acquire(&self) -> io::Result<UnixStream> {
        self.root.as_ref().ok_or(ErrorKind::PermissionDenied)?;
        let idle = lock(&self.state).idle.pop();
        match idle.map(|it| send(&it, &Report::Begin, &[]).map(|()| it)) {
            Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => return Err(error),
            Some(Ok(connection)) => return Ok(connection),
            // It may lead to an earlier snapshot.
            _ => {}
        }
        let connection = short_path(&self.socket, |path| UnixStream::connect(path))?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.set_write_timeout(Some(TIMEOUT))?;
        send(&connection, &Report::Begin, &[]).map(|()| connection)
    }

    /// Tells the snapshot that it misses changes from now on. It has removed the socket itself if it is complete.
    fn interrupt(&self, why: &io::Error) {
        if std::fs::remove_file(&self.socket).is_ok() {
            log::warn!("the backup at {} is aborted: {why}", self.socket.display());
        }
    }
}

fn send(mut connection: &UnixStream, report: &Report, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    wire::send(connection, report, fds).map_err(io::Error::other)?;
    if report.is_acknowledged() { connection.read_exact(&mut [0]) } else { Ok(()) }
}

impl Tap for VolumeTap {
    fn begin(&self) {
        for _ in 0..MAX_ATTEMPTS {
            if self.begin_unreported() {
                return;
            }
            match self.acquire() {
                Ok(connection) => {
                    lock(&self.state).reported.insert(thread::current().id(), Some(connection));
                    return;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.interrupt(&error),
                // The snapshot may just have ended, and the socket may be the next one's by now.
                Err(_) => {}
            }
        }
        self.count_unreported(true);
        self.interrupt(&ErrorKind::ConnectionRefused.into());
    }

    fn is_received(&self) -> bool {
        lock(&self.state).reported.get(&thread::current().id()).is_some_and(Option::is_some)
    }

    fn record(&self, mutation: Mutation<'_>, directories: &[BorrowedFd<'_>]) {
        let (mut fds, bytes) = (directories.to_vec(), |it: &[u8]| ByteBuf::from(it));
        let report = match mutation {
            Mutation::Created(name) => Report::Created(bytes(name)),
            Mutation::Unlinking(name) => Report::Unlinking(bytes(name)),
            Mutation::Removed(name) => Report::Removed(bytes(name)),
            Mutation::Renamed(from, to, swaps) => Report::Renamed(bytes(from), bytes(to), swaps),
            Mutation::Edited(_, _, Edit::Sync(_)) | Mutation::SyncAll => return,
            Mutation::Edited(fd, _, edit) => {
                fds.insert(0, fd);
                match edit {
                    Edit::Attributes | Edit::Sync(_) => Report::Attributes,
                    Edit::Wrote(offset, data) => Report::Wrote(offset, bytes(data)),
                    Edit::Copied(offset, length) => Report::Copied(offset, length),
                    Edit::Allocated(mode, offset, length) => {
                        Report::Allocated(mode, offset, length)
                    }
                    Edit::Linked(name) => Report::Linked(bytes(name)),
                }
            }
            Mutation::Unknown(errno) => Report::Unknown(errno),
        };
        let thread = thread::current().id();
        let connection = lock(&self.state).reported.get_mut(&thread).and_then(Option::take);
        let Some(connection) = connection else { return };
        match send(&connection, &report, &fds) {
            Ok(()) => drop(lock(&self.state).reported.insert(thread, Some(connection))),
            Err(error) => self.interrupt(&error),
        }
    }

    fn end(&self) {
        let reported = lock(&self.state).reported.remove(&thread::current().id());
        match reported {
            None => self.count_unreported(false),
            // A snapshot fails if a connection closes within a change.
            Some(connection) => {
                let idle = connection.filter(|it| send(it, &Report::End, &[]).is_ok());
                lock(&self.state).idle.extend(idle);
            }
        }
    }

    fn allow_passthrough(&self) -> bool {
        if !self.passes_writes || !self.begin_unreported() {
            return false;
        }
        // A mapping can outlive every descriptor, so this lock stays until the server ends.
        let is_announced =
            self.root.as_ref().is_some_and(|it| share_byte(it, PASSTHROUGH, true).is_ok());
        self.count_unreported(false);
        is_announced
    }
}
