//! Copies a folder as it is at one instant, while any number of file servers change it.
//!
//! The copy is a temporary backup on the same host, fed by an ordinary stream in the calling process. The servers find
//! that process by a socket at a known path, take the stream's lock through it, and report each change. The instant
//! at which the resynchronisation has nothing left to compare is the *cut*; later changes are not reported.
//!
//! A server that cannot report a change removes the socket first. The cut removes it too, and is valid only if it was
//! still there. The changes of other programs are found by a second comparison before the cut.

mod paths;
mod reports;
mod tap;
mod unchanged;
pub(crate) mod verify;

pub use tap::VolumeTap;
pub use unchanged::Unchanged;

use crate::backup::receive_folder;
use crate::folder::{Folder, kind};
use crate::queue::Queues;
use crate::stream::Stream;
use dvs_api::sync::lock;
use dvs_sys::descriptor::wait_readable;
use dvs_sys::filelock::is_byte_held;
use paths::Paths;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::fs::File;
use std::io::{Error, Result};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A byte of the folder itself. Servers lock it during changes that they do not report.
const CHANGING: u8 = 0;
/// The same, from when a server lets the kernel write files directly.
const PASSTHROUGH: u8 = 1;
/// How long the changes that began before the snapshot may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Milliseconds between two calls of the progress function.
const TICK: u32 = 5;
/// The stream's only backup.
const COPY: u16 = 0;

/// From a tap. Descriptors: the edited object if there is one, then the directory of each name.
#[derive(Serialize, Deserialize)]
enum Report {
    /// Asks for the stream's lock.
    Begin,
    /// Releases it.
    End,
    Created(ByteBuf),
    Unlinking(ByteBuf),
    Removed(ByteBuf),
    Renamed(ByteBuf, ByteBuf, bool),
    Attributes,
    Wrote(u64, ByteBuf),
    Copied(u64, u64),
    Allocated(u32, u64, u64),
    Linked(ByteBuf),
    Unknown(i32),
}

impl Report {
    /// Whether the server waits for one byte, because the stream reads the folder to record this.
    fn is_acknowledged(&self) -> bool {
        !matches!(self, Report::End | Report::Wrote(..))
    }
}

/// The paths of one snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Places<'a> {
    /// The folder to copy.
    pub source: &'a Path,
    /// Where the taps of that folder look for a snapshot.
    pub socket: &'a Path,
    /// The copy. What is there already is compared and reused.
    pub target: &'a Path,
    /// A free path on the target's file system.
    pub staging: &'a Path,
    /// Objects that changed this long before the snapshot are checked for unreported changes too. Stores into a
    /// mapping update the `ctime` only once for each write-back.
    pub lookback: Duration,
    /// Shared with an earlier or later snapshot into the same target.
    pub unchanged: Option<&'a Arc<Unchanged>>,
}

/// How far a snapshot is.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    /// Bytes of content that have been copied.
    pub bytes: u64,
    /// The instant has been fixed, so the source is not read any more.
    pub is_cut: bool,
}

/// What a finished snapshot may lack.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Coverage {
    /// A kernel could write files directly. The copy is consistent only if its programs were paused.
    pub has_passthrough: bool,
    /// The path of an object that changed without a report. The copy is not consistent.
    pub unreported: Option<Vec<u8>>,
}

struct Snapshot<'a> {
    stream: Stream,
    socket: &'a Path,
    paths: Mutex<Paths>,
    /// Set by the cut, or by the first failure before it.
    outcome: Mutex<Option<Result<()>>>,
}

/// The bytes of disk space that a folder's files take.
pub fn disk_usage(folder: &Path) -> Result<u64> {
    let mut bytes = 0;
    paths::walk(&Folder::open(folder)?, |_, status| {
        let names = if kind(status) == libc::S_IFDIR { 1 } else { status.links.max(1) };
        bytes += status.blocks * 512 / u64::from(names);
        std::ops::ControlFlow::Continue(())
    })?;
    Ok(bytes)
}

/// Takes a snapshot. `progress` is called every few milliseconds and at the end, and cancels it with an error.
pub fn take(places: Places<'_>, progress: impl FnMut(Progress) -> Result<()>) -> Result<Coverage> {
    let root = File::open(places.source)?;
    let mut stream = Stream::new(places.source, Queues::new(0, None, [].into()))?;
    stream.unchanged = places.unchanged.cloned();
    let snapshot = Snapshot {
        stream,
        socket: places.socket,
        paths: Mutex::new(Paths::new(places.source)?),
        outcome: Mutex::default(),
    };
    // A tap takes a socket that refuses it for an abandoned one, so the name appears only when it listens.
    let early = places.socket.with_extension("new");
    let listener = short_path(&early, |path| UnixListener::bind(path))?;
    // The file system's own clock, which lags behind the system's.
    let began = early.symlink_metadata()?;
    let since =
        (began.ctime() - places.lookback.as_secs().cast_signed(), began.ctime_nsec() as u32);
    places.unchanged.map_or(Ok(()), |it| it.begin(&root, since))?;
    std::fs::rename(early, places.socket)?;
    let taken = snapshot.run(places, (&root, since), &listener, progress);
    // It is gone, unless the snapshot has failed.
    let _ = std::fs::remove_file(places.socket);
    taken
}

impl Snapshot<'_> {
    fn run(
        &self,
        places: Places<'_>,
        (root, since): (&File, (i64, u32)),
        listener: &UnixListener,
        mut progress: impl FnMut(Progress) -> Result<()>,
    ) -> Result<Coverage> {
        let (sender, receiver) = UnixStream::pair()?;
        let (sent, has_ended) = (AtomicU64::new(0), AtomicBool::new(false));
        self.stream.update(|state| state.queues.attach(COPY, None));
        self.stream.begin_resync(COPY);
        let (mut connections, mut cancelled) = (Vec::new(), Ok(()));
        let (copied, received) = std::thread::scope(|scope| {
            let receiving =
                scope.spawn(move || receive_folder(&receiver, places.target, places.staging));
            let copying = scope.spawn(|| {
                let copied = self.copy(root, &sender, &sent, since);
                let _ = sender.shutdown(Shutdown::Both);
                has_ended.store(true, SeqCst);
                copied
            });
            while !has_ended.load(SeqCst) {
                let mut step = || {
                    if wait_readable(listener.as_fd(), Some(TICK))? {
                        let (connection, _) = listener.accept()?;
                        connections.push(connection.try_clone()?);
                        std::thread::Builder::new().spawn_scoped(scope, move || {
                            reports::serve(self, &connection);
                            let _ = connection.shutdown(Shutdown::Both);
                        })?;
                    }
                    let is_cut = self.cut_if_complete() && self.is_valid();
                    progress(Progress { bytes: sent.load(SeqCst), is_cut })
                };
                if cancelled.is_ok() {
                    cancelled = step();
                } else {
                    std::thread::sleep(Duration::from_millis(1));
                }
                if cancelled.is_err() {
                    self.fail(Error::other("it was cancelled"));
                }
                if matches!(*lock(&self.outcome), Some(Err(_))) || cancelled.is_err() {
                    let _ = sender.shutdown(Shutdown::Both);
                }
            }
            self.stream.update(|state| state.queues.detach(COPY));
            connections.iter().for_each(|it| drop(it.shutdown(Shutdown::Both)));
            (joined(copying), joined(receiving))
        });
        cancelled?;
        lock(&self.outcome).take().unwrap_or(Ok(()))?;
        let coverage = copied?;
        received?;
        places.unchanged.inspect(|it| it.end(places.target, !connections.is_empty()));
        progress(Progress { bytes: sent.into_inner(), is_cut: true })?;
        Ok(coverage)
    }

    /// Runs the stream to its end. Objects with a `ctime` from `since` on are verified.
    fn copy(
        &self,
        root: &File,
        socket: &UnixStream,
        sent: &AtomicU64,
        since: (i64, u32),
    ) -> Result<Coverage> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while is_byte_held(root, CHANGING)? {
            if Instant::now() > deadline {
                return Err(Error::other("an earlier change of its files does not finish"));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let (has_passthrough, mut is_whole) = (is_byte_held(root, PASSTHROUGH)?, false);
        let mut unreported = None;
        let check = || verify::find_unreported(&self.stream, since).map(|path| unreported = path);
        self.stream.send_with_checked_resync(COPY, socket, sent, check, || {
            is_whole =
                self.cut_if_complete() && self.stream.state().queues.in_sync().contains(&COPY);
            self.stream.update(|state| state.queues.detach(COPY));
        })?;
        is_whole
            .then_some(Coverage { has_passthrough, unreported })
            .ok_or_else(|| Error::other("a change could not be read"))
    }

    /// Makes the cut if the comparison has ended, and returns whether changes are no longer recorded.
    ///
    /// The comparison ends under the stream's lock, so never within a change. Waiting for the end of the stream instead
    /// would hold writers up while the copy is synced.
    fn cut_if_complete(&self) -> bool {
        let mut outcome = lock(&self.outcome);
        if outcome.is_none() && !self.stream.state().worklists.contains_key(&COPY) {
            let missed =
                |_| Error::other("its files were changed or removed without notice; try again");
            *outcome = Some(std::fs::remove_file(self.socket).map_err(missed));
        }
        outcome.is_some()
    }

    fn is_valid(&self) -> bool {
        matches!(*lock(&self.outcome), Some(Ok(())))
    }

    fn fail(&self, error: Error) {
        lock(&self.outcome).get_or_insert(Err(error));
        let _ = std::fs::remove_file(self.socket);
    }
}

fn joined<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Calls `action` with a path of a socket that fits into a socket address.
fn short_path<T>(socket: &Path, action: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let parent = File::open(socket.parent().unwrap_or(socket))?;
    let short = Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string());
    action(&short.join(socket.file_name().unwrap_or_default()))
}
