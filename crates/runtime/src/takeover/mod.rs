//! A container that outlives its daemon: what of it is kept where, and how the next daemon finds it.
//!
//! | what | where |
//! |---|---|
//! | programs, their memory, pipes, locks, network | the kernel |
//! | `/dev/fuse`, the network's device, trapped calls, requests under way, output under way, files without names, locks on the host, terminals | its keeper, see [`Keeping`] |
//! | known objects, open files, how the tree's layers meet, how far output was kept, whose program is which | the journal |
//! | what the container was made with | the journal, see [`Saved`] |
//! | connections of commands, links to other nodes | made anew |
//!
//! Only detached containers of one node last in this way; others have a [`dvs_daemon::shim`]. Connections to the outside
//! are the daemon's own, and end with it.

pub mod adopt;
pub(crate) mod exec;

use crate::part::LateEvents;
use crate::program::Defaults;
use dvs_api::mounts::MountWay;
use dvs_api::protocol::ContainerOptions;
use dvs_container::launch::{LaunchId, LauncherEvent};
use dvs_container::succession::{DescriptorStore, Orphan};
use dvs_container::{Container, NetworkHandles, StartError};
use dvs_fs::KeepFiles;
use dvs_fs::messages::LockFamily;
use dvs_fs_client::{Estate, KeepSeats};
use dvs_journal::Journal;
use dvs_journal::seat::Seat;
use dvs_journal::store::Key;
use dvs_linux::{LastingCalls, Personality, ProgramRef};
use dvs_net::publish::{Published, Reserved};
use dvs_store::folders::DOOR;
use exec::{Command, Followed, Known, Waiting};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// How long a container waits for another daemon when its own has died; then it ends.
pub const PATIENCE: Duration = Duration::from_secs(120);

// Kinds of descriptors at the keeper.
const FOLDER: u32 = 1;
const JOURNAL: u32 = 2;
const SEAT: u32 = 3;
const CALLS: u32 = 4;
const NAMELESS: u32 = 5;
/// Streams of the first program, by number; see [`dvs_daemon::detached`].
pub(crate) const STREAM: u32 = 6;
const ATTACH: u32 = 7;
const PORT: u32 = 8;
/// The terminal of a program that a command follows, by its ticket.
pub(super) const TERMINAL: u32 = 9;
/// The file server's record locks on a file of the host, by inode number.
const RECORD_LOCKS: u32 = 10;
/// Likewise its `flock`.
const FLOCK: u32 = 11;

/// Kind of the journal's word about the container itself.
const SAVED: u32 = 32;
/// Kind of the journal's word about output.
pub const OUTPUT: u32 = 33;
/// Kind of the journal's word about published ports.
const PORTS: u32 = 34;
/// Kind of the journal's word about a program that a command follows, by its ticket.
pub(super) const PROGRAM: u32 = 35;
/// Kind of the journal's word about whether the container is paused.
const PAUSED: u32 = 36;
/// The journal's kind for the ways of the container's mounts.
const MOUNTS: u32 = 37;

/// What a container was made with.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) options: ContainerOptions,
    pub(crate) command: String,
    pub(crate) defaults: Defaults,
    pub(crate) created: u64,
    /// Where what its programs write stays when it ends.
    pub(crate) kept: Option<PathBuf>,
    /// The first program: number, pid inside, pid outside.
    pub(crate) first: (u64, u32, u32),
}

/// Keeps descriptors at the container's keeper, as soon as there is one.
#[derive(Debug, Default)]
pub(crate) struct Keeping(OnceLock<DescriptorStore>, Mutex<InheritedLocks>);

type InheritedLocks = Vec<(u64, LockFamily, OwnedFd)>;

impl Keeping {
    pub(crate) fn keep(&self, kind: u32, number: u64, descriptors: &[BorrowedFd<'_>]) {
        if let Some(store) = self.0.get() {
            store.keep(kind, number, descriptors);
        }
    }

    /// Keeps them no longer.
    pub(crate) fn release(&self, kind: u32, number: u64) {
        if let Some(store) = self.0.get() {
            store.release(kind, number);
        }
    }

    pub(crate) fn keep_network(&self, network: &NetworkHandles) {
        if let Some(store) = self.0.get() {
            store.keep_network(network);
        }
    }
}

impl KeepFiles for Keeping {
    fn keep(&self, number: u64, file: BorrowedFd<'_>) {
        Keeping::keep(self, NAMELESS, number, &[file]);
    }

    fn release(&self, number: u64) {
        Keeping::release(self, NAMELESS, number);
    }

    fn keep_lock(&self, number: u64, family: LockFamily, file: Option<BorrowedFd<'_>>) {
        let kind = if family == LockFamily::Flock { FLOCK } else { RECORD_LOCKS };
        match file {
            Some(file) => Keeping::keep(self, kind, number, &[file]),
            None => Keeping::release(self, kind, number),
        }
    }

    fn inherited_locks(&self) -> InheritedLocks {
        std::mem::take(&mut self.1.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl KeepSeats for Keeping {
    fn keep(&self, number: u64, device: BorrowedFd<'_>, memory: BorrowedFd<'_>) {
        Keeping::keep(self, SEAT, number, &[device, memory]);
    }
}

/// What makes a container last.
pub struct Lasting {
    /// The state that the next daemon recovers.
    pub journal: Arc<Journal>,
    pub(crate) keeping: Arc<Keeping>,
    /// Programs of commands that are to come again.
    pub(super) followed: Followed,
    /// The first program, where a daemon before has started it.
    first: OnceLock<ProgramRef>,
    /// What a predecessor has left, until it is taken over.
    left: Mutex<Left>,
}

#[derive(Default)]
struct Left {
    container: Option<Orphan>,
    seats: Vec<(OwnedFd, OwnedFd)>,
    calls: Option<OwnedFd>,
    nameless: Option<Vec<(u64, OwnedFd)>>,
    attach: Option<OwnedFd>,
    /// Sockets of the published ports.
    ports: Vec<OwnedFd>,
    /// Programs that have ended.
    ended: Vec<LauncherEvent>,
    /// The first program.
    first: Option<Known>,
    /// Those that commands follow, by ticket, with their terminals.
    followed: Vec<(u64, Known, Command, Option<OwnedFd>)>,
}

/// What was kept of the streams of detached programs, by the program's number.
pub type KeptStreams = Vec<(u64, Vec<OwnedFd>)>;

/// What a daemon that died has left of a container.
pub(crate) struct Found {
    pub(crate) saved: Saved,
    pub(crate) lasting: Lasting,
    /// The lock of its folder.
    pub(crate) lock: File,
    /// Streams of the first program.
    pub(crate) streams: KeptStreams,
}

impl Lasting {
    /// For a new container.
    ///
    /// # Errors
    /// When there is no memory.
    pub fn new() -> std::io::Result<Lasting> {
        Ok(Lasting::over(Journal::new()?))
    }

    /// With this journal.
    pub fn over(journal: Journal) -> Lasting {
        Lasting {
            journal: Arc::new(journal),
            keeping: Arc::default(),
            followed: Followed::default(),
            first: OnceLock::new(),
            left: Mutex::default(),
        }
    }

    /// What is kept of an orphaned container.
    ///
    /// # Errors
    /// A sentence about what is missing.
    pub(crate) fn find(mut orphan: Orphan) -> Result<Found, String> {
        let mut left = Left { nameless: Some(Vec::new()), ..Left::default() };
        let (mut lock, mut journal, mut streams) = (None, None, Vec::new());
        let (mut terminals, mut locks) = (BTreeMap::new(), Vec::new());
        for (kind, number, descriptors) in std::mem::take(&mut orphan.kept) {
            let mut descriptors = descriptors.into_iter();
            match kind {
                FOLDER => lock = descriptors.next(),
                JOURNAL => journal = descriptors.next(),
                // In the order of their numbers.
                SEAT => left.seats.extend(descriptors.next().zip(descriptors.next())),
                CALLS => left.calls = descriptors.next(),
                NAMELESS => {
                    let files = left.nameless.get_or_insert_default();
                    files.extend(descriptors.next().map(|file| (number, file)));
                }
                RECORD_LOCKS => {
                    locks.extend(descriptors.map(|it| (number, LockFamily::Record, it)));
                }
                FLOCK => locks.extend(descriptors.map(|it| (number, LockFamily::Flock, it))),
                STREAM => streams.push((number, descriptors.collect())),
                ATTACH => left.attach = descriptors.next(),
                PORT => left.ports.extend(descriptors.next()),
                TERMINAL => terminals.extend(descriptors.next().map(|it| (number, it))),
                _ => {}
            }
        }
        let missing = |what: &str| format!("its keeper has no {what}");
        let lock = File::from(lock.ok_or_else(|| missing("lock of its folder"))?);
        let journal = Journal::open(journal.ok_or_else(|| missing("journal"))?)
            .map_err(|error| format!("its journal: {error}"))?;
        let saved = journal.take::<Saved>(SAVED).pop();
        let (_, saved) = saved.ok_or_else(|| "its journal does not say what it is".to_owned())?;
        left.ended = std::mem::take(&mut orphan.ended);
        let knows = |id: LaunchId| {
            let ended = |event: &LauncherEvent| matches!(event, LauncherEvent::Exited { id: it, .. } if *it == id);
            orphan.running.as_ref().is_none_or(|all| all.iter().any(|(it, ..)| *it == id))
                || left.ended.iter().any(ended)
        };
        let (id, pid, host_pid) = saved.first;
        let id = LaunchId(id);
        let (followed, never_ran): (Vec<_>, Vec<_>) =
            exec::noted(&journal).into_iter().partition(|(_, (id, ..), _)| knows(*id));
        if !knows(id) {
            // So long ago that its end is forgotten: it counts as killed.
            let (status, cpu, max_resident) = (libc::SIGKILL, (0, 0), 0);
            left.ended.push(LauncherEvent::Exited { id, status, cpu, max_resident });
        }
        left.first = Some((id, pid, host_pid));
        let with_terminal =
            |(ticket, known, command)| (ticket, known, command, terminals.remove(&ticket));
        left.followed = followed.into_iter().map(with_terminal).collect();
        let keeping = Keeping(OnceLock::new(), Mutex::new(locks));
        let store = orphan.store().map_err(|error| error.to_string())?;
        let _ = keeping.0.set(store);
        left.container = Some(orphan);
        let lasting = Lasting {
            keeping: Arc::new(keeping),
            left: Mutex::new(left),
            ..Lasting::over(journal)
        };
        for (ticket, ..) in never_ran {
            exec::forget(&lasting, ticket, terminals.remove(&ticket).is_some());
        }
        for (ticket, terminal) in terminals {
            exec::discard(terminal, Some((Arc::clone(&lasting.keeping), ticket)));
        }
        Ok(Found { saved, lasting, lock, streams })
    }

    fn left(&self) -> std::sync::MutexGuard<'_, Left> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For the file-system server.
    pub(crate) fn succession(&self) -> dvs_fs::Succession {
        dvs_fs::Succession {
            journal: Arc::clone(&self.journal),
            files: Arc::clone(&self.keeping) as Arc<dyn KeepFiles>,
            predecessor: self.left().nameless.take(),
        }
    }

    /// For the mount.
    pub(crate) fn mount(&self) -> dvs_fs_client::Lasting {
        dvs_fs_client::Lasting {
            journal: Arc::clone(&self.journal),
            seats: Arc::clone(&self.keeping) as Arc<dyn KeepSeats>,
        }
    }

    /// A new container has a keeper: `lock` is that of its folder.
    pub(crate) fn begin(&self, store: DescriptorStore, lock: BorrowedFd<'_>) {
        store.keep(FOLDER, 0, &[lock]);
        store.keep(JOURNAL, 0, &[self.journal.as_fd()]);
        let _ = self.keeping.0.set(store);
    }

    /// Where trapped calls are received.
    ///
    /// # Errors
    /// When there is no memory.
    pub(crate) fn calls(&self) -> std::io::Result<LastingCalls> {
        let seat = match self.left().calls.take() {
            Some(memory) => Seat::open(memory)?,
            None => {
                let seat = Seat::new(4096)?;
                self.keeping.keep(CALLS, 0, &[seat.memory().as_fd()]);
                seat
            }
        };
        Ok(LastingCalls::new(seat, Arc::clone(&self.journal)))
    }

    /// The socket that listens at `/dev/dvk`: `new` where the container is, else that of a daemon before.
    pub(crate) fn attach(&self, new: Option<OwnedFd>) -> Option<OwnedFd> {
        if let Some(socket) = &new {
            self.keeping.keep(ATTACH, 0, &[socket.as_fd()]);
        }
        new.or_else(|| self.left().attach.take())
    }

    /// The published ports that a daemon before had, with the clients that wait there.
    pub(crate) fn ports(&self) -> Option<Reserved> {
        let (_, ports) = self.journal.take::<Vec<Published>>(PORTS).pop()?;
        Some(Reserved::inherit(ports, std::mem::take(&mut self.left().ports)))
    }

    /// Ports are published.
    pub(crate) fn keep_ports(&self, reserved: &Reserved) {
        for (number, socket) in (0..).zip(reserved.sockets()) {
            self.keeping.keep(PORT, number, &[socket]);
        }
        self.journal.put(Key::new(PORTS, 0), &reserved.ports);
    }

    /// Takes over the container and its mount, if there was a daemon before.
    pub(crate) fn take_over(&self) -> Option<(Orphan, Vec<(OwnedFd, OwnedFd)>)> {
        let mut left = self.left();
        Some((left.container.take()?, std::mem::take(&mut left.seats)))
    }

    /// Makes the programs of a container whose daemon has died those of a personality that has not heard of any
    /// end yet.
    pub(super) fn adopt_programs(&self, personality: &Arc<Personality>) {
        let mut left = self.left();
        let Some(first) = left.first.take() else { return };
        let followed = std::mem::take(&mut left.followed);
        let ended = std::mem::take(&mut left.ended);
        drop(left);
        let known: Vec<Known> =
            [first].into_iter().chain(followed.iter().map(|(_, known, ..)| *known)).collect();
        let mut programs = personality.adopt_programs(&known, &ended).into_iter();
        if let Some(first) = programs.next() {
            let _ = self.first.set(first);
        }
        let waiting = followed.into_iter().zip(programs);
        self.followed.lock().extend(waiting.map(|((ticket, _, command, terminal), program)| {
            (ticket, Waiting { program, command, terminal })
        }));
    }

    /// The first program, if a daemon before has started it.
    pub(crate) fn first(&self) -> Option<&ProgramRef> {
        self.first.get()
    }

    /// From now on the container outlives this daemon.
    ///
    /// # Errors
    /// A sentence.
    pub(crate) fn seal(
        &self,
        saved: &Saved,
        container: &Container,
        folder: &std::path::Path,
    ) -> Result<(), String> {
        self.save(saved);
        if self.journal.is_broken() {
            return Err("there is too much to be remembered".to_owned());
        }
        let made = container.outlive(&folder.join(DOOR), PATIENCE);
        made.map_err(|errno| dvs_api::error::reason(&std::io::Error::from_raw_os_error(errno)))
    }

    /// Notes whether the container is to be paused.
    pub(crate) fn note_paused(&self, paused: bool) {
        self.journal.put(Key::new(PAUSED, 0), &paused);
    }

    /// What a daemon before has noted so; once.
    pub(crate) fn was_paused(&self) -> bool {
        self.journal.take(PAUSED).pop().is_some_and(|(_, paused)| paused)
    }

    /// Whether a running container waits to be taken over.
    pub(crate) fn has_predecessor(&self) -> bool {
        dvs_api::sync::lock(&self.left).container.is_some()
    }

    pub(crate) fn save_mounts(&self, ways: &Vec<MountWay>) {
        self.journal.put(Key::new(MOUNTS, 0), ways);
    }

    /// What a predecessor has saved. An older release saved none, and had no bind mounts.
    pub(crate) fn saved_mounts(&self) -> Vec<MountWay> {
        self.journal.take(MOUNTS).pop().map(|(_, ways)| ways).unwrap_or_default()
    }

    /// Notes what the container is made with now.
    pub(crate) fn save(&self, saved: &Saved) {
        self.journal.put(Key::new(SAVED, 0), saved);
    }
}

/// An orphaned container as this daemon's own, with what is left of its mount.
///
/// # Errors
/// See [`StartError`].
pub fn adopt(
    orphan: Orphan,
    seats: Vec<(OwnedFd, OwnedFd)>,
    journal: &Journal,
    events: &Arc<LateEvents>,
) -> Result<(Container, Estate), StartError> {
    let estate = Estate::take(journal, seats).map_err(StartError::Keeper)?;
    let events = Arc::clone(events);
    Ok((orphan.adopt(Box::new(move |event| events.deliver(event)))?, estate))
}
