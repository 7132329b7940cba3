//! A mount that outlives the process that serves it: programs that wait for an answer get it from the
//! next one.
//!
//! Each thread reads requests into a seat of its own ([`dvs_journal::seat`]) from a descriptor of its own,
//! both of which somebody else keeps, too. What the kernel knows by numbers (objects, open files) is in
//! the journal; an object's number is that of the tree. The successor answers what was left in the seats,
//! then serves on. Locks are the kernel's own, unless the mount has [shared files](super::lock_journal).

use super::lock_journal::LeftRequests;
use super::nodes::Nodes;
use super::readers::Readers;
use super::serve::{Answer, Served, Session};
use super::{MountHandle, MountOptions, ServeError};
use crate::client::Client;
use crate::held::Left;
use crate::hooks::Hooks;
use dvs_fs::messages::InodeId;
use dvs_journal::Journal;
use dvs_journal::seat::{self, Seat};
use dvs_journal::store::Key;
use dvs_sys::fuse::abi::{init, opcode};
use dvs_sys::fuse::reply::Body;
use dvs_sys::fuse::{Device, Operation, Request};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

// Kinds of values in the journal; below are the tree's.
pub(super) const NODE: u32 = 16;
const FILE: u32 = 17;
const AGREED: u32 = 18;
pub(super) const PASSED: u32 = 20;

/// Most threads that serve such a mount. No request waits for another one, so few are enough.
pub const MAX_SEATS: usize = 16;
/// Most bytes of one write request. Every seat has memory for one, also in an idle container. A successor's seats must
/// not be smaller than its predecessor's, or the kernel refuses to read into them.
pub(super) const MAX_WRITE: usize = 128 << 10;

/// Keeps what a thread works with beyond the life of this process.
pub trait KeepSeats: Send + Sync {
    /// Keeps a descriptor of the device, and the memory into which requests are read from it.
    fn keep(&self, number: u64, device: BorrowedFd<'_>, memory: BorrowedFd<'_>);
}

/// What a mount needs to outlive its process.
#[derive(Clone)]
pub struct Lasting {
    /// Where it writes.
    pub journal: Arc<Journal>,
    /// Keeps the rest.
    pub seats: Arc<dyn KeepSeats>,
}

/// An open file as the kernel knows it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct OpenFile {
    inode: u64,
    flags: u32,
    /// The request that opened it: if that is still to be answered, it will be opened again.
    request: u64,
}

/// What a process that died has left of its mount.
pub struct Estate {
    nodes: Vec<(u64, u64)>,
    files: Vec<(u64, OpenFile)>,
    passed: Vec<(u64, u64)>,
    agreed: u64,
    /// A program has used append flags, and may be in such a call now.
    is_announced: bool,
    held: Left,
    lock_requests: LeftRequests,
    desks: Vec<Desk>,
}

/// What one thread works with.
pub(super) struct Desk {
    number: usize,
    device: Arc<Device>,
    seat: Seat,
}

impl Estate {
    /// Takes it from the journal and from whoever kept the seats: device and memory of each, the first
    /// one first.
    ///
    /// # Errors
    /// A seat that is none, or none at all.
    pub fn take(journal: &Journal, seats: Vec<(OwnedFd, OwnedFd)>) -> std::io::Result<Estate> {
        let numbered = |(key, value): (Key, u64)| (key.first, value);
        let mut desks = Vec::new();
        for (number, (device, memory)) in seats.into_iter().enumerate() {
            let seat = Seat::open(memory)?;
            desks.push(Desk { number, device: Arc::new(Device::from(device)), seat });
        }
        let agreed = journal.take::<u64>(AGREED).first().map(|(_, flags)| *flags);
        let (Some(agreed), false) = (agreed, desks.is_empty()) else {
            return Err(std::io::Error::other("the mount was never served"));
        };
        let begun: Vec<u64> = desks.iter().filter_map(Desk::unanswered).collect();
        let files = journal.take::<OpenFile>(FILE).into_iter();
        let (files, again): (Vec<_>, Vec<_>) = files
            .map(|(key, file)| (key.first, file))
            .partition(|(_, file)| !begun.contains(&file.request));
        for (handle, _) in again {
            journal.remove(Key::new(FILE, handle));
        }
        let lock_requests = LeftRequests::take(journal);
        for desk in &mut desks {
            if desk.unanswered().is_some_and(|unique| lock_requests.contains(unique)) {
                desk.seat.leave();
            }
            // A closing that was done is not done again: its handle may be given to another file before that.
            if desk.closing().is_some_and(|closed| files.iter().all(|(open, _)| *open != closed)) {
                desk.seat.keep_answer(0, &[]);
            }
        }
        let nodes = journal.take::<u64>(NODE).into_iter().map(numbered).collect();
        let held = Left::take(journal, &begun);
        let passed = journal.take(PASSED).into_iter().map(numbered).collect();
        let is_announced = !journal.take::<()>(crate::write_call::ANNOUNCED).is_empty();
        Ok(Estate { nodes, files, passed, agreed, is_announced, held, lock_requests, desks })
    }

    /// The objects that the kernel knows, by their numbers in the tree.
    #[must_use]
    pub fn objects(&self) -> Vec<u64> {
        self.nodes.iter().map(|(number, _)| *number).collect()
    }

    /// The highest handle of an open file that the server has given.
    #[must_use]
    pub fn last_handle(&self) -> u64 {
        let handles = self.files.iter().map(|(handle, _)| *handle);
        handles.filter(|handle| !crate::deferred::is_deferred_number(*handle)).max().unwrap_or(0)
    }

    /// Serves the mount from now on. `known`: those of the objects that the server still knows.
    ///
    /// # Errors
    /// No thread could be started.
    pub fn resume(
        self,
        known: &[u64],
        client: Arc<Client>,
        hooks: Arc<dyn Hooks>,
        options: MountOptions,
        lasting: Lasting,
    ) -> Result<MountHandle, ServeError> {
        let files = self.files.iter().map(|(handle, file)| {
            (*handle, InodeId { number: file.inode, generation: 0 }, file.flags)
        });
        client.forward_locks(self.agreed & init::POSIX_LOCKS != 0);
        client.adopt_files(files);
        let journal = Arc::clone(&lasting.journal);
        let held = client.write_back_left(&journal, self.held);
        client.outlive(&journal);
        if self.is_announced {
            client.expect_append_flags(None);
        }
        let known: std::collections::HashSet<u64> = known.iter().copied().collect();
        let (nodes, lost): (Vec<_>, Vec<_>) =
            self.nodes.into_iter().partition(|(number, _)| known.contains(number));
        if !lost.is_empty() {
            log::warn!("{} objects that programs may use are not known any more", lost.len());
        }
        let nodes = Nodes::lasting(Arc::clone(&journal), nodes.into_iter());
        let session = Session::new(client, hooks, options.alone, Some(lasting), nodes);
        session.agree(self.agreed);
        session.adopt_lock_owners(&journal);
        for (handle, file) in &self.files {
            if session.forwards_locks() && file.flags.cast_signed() & libc::O_DIRECTORY != 0 {
                session.client.folder_locks.adopt(dvs_fs::messages::Handle(*handle));
            }
            let inode = InodeId { number: file.inode, generation: 0 };
            session.note_mappable(inode, dvs_fs::messages::Handle(*handle), file.flags);
        }
        session.adopt_passed(self.files.iter().map(|(_, file)| file.inode), self.passed);
        let session = Arc::new(session);
        let mut desks = self.desks;
        for desk in &mut desks {
            desk.answer_left(&session);
        }
        // A file below a folder that was being renamed is found only now.
        session.client.write_back_left(&journal, held).give_up(&session.client, &journal);
        journal.all_answered();
        let devices = Vec::from_iter(desks.iter().map(|desk| Arc::clone(&desk.device)));
        self.lock_requests.resume(&session, &devices);
        let readers = Readers::resume(session, desks, options.readers)?;
        Ok(MountHandle::new(readers))
    }
}

impl Desk {
    /// For the thread of this number.
    pub(super) fn new(
        number: usize,
        device: Arc<Device>,
        lasting: &Lasting,
    ) -> std::io::Result<Desk> {
        let seat = Seat::new(MAX_WRITE + 4096)?;
        lasting.seats.keep(number as u64, device.as_fd(), seat.memory().as_fd());
        Ok(Desk { number, device, seat })
    }

    pub(super) fn device(&self) -> &Arc<Device> {
        &self.device
    }

    /// Reads the next request into the seat; its length.
    pub(super) fn read(&mut self) -> dvs_sys::error::Result<usize> {
        let read = self.device.read(self.seat.buffer());
        if read.is_err() {
            self.seat.leave();
        }
        read
    }

    /// Bytes and number of the request that is here.
    pub(super) fn request(&self) -> (&[u8], u64) {
        let bytes = self.seat.request();
        let length = bytes.first_chunk().map_or(0, |length| u32::from_ne_bytes(*length));
        let unique = bytes.get(8..16).and_then(|unique| unique.try_into().ok());
        let bytes = bytes.get(..length as usize).unwrap_or_default();
        (bytes, unique.map_or(0, u64::from_ne_bytes))
    }

    fn opcode(&self) -> Option<u32> {
        self.request().0.get(4..8)?.try_into().ok().map(u32::from_ne_bytes)
    }

    fn has_lock_request(&self) -> bool {
        matches!(self.opcode(), Some(opcode::SETLK | opcode::SETLKW))
    }

    pub(super) fn has_release(&self) -> bool {
        matches!(self.opcode(), Some(opcode::RELEASE | opcode::RELEASEDIR))
    }

    /// The number of a request that was not served to its end.
    fn unanswered(&self) -> Option<u64> {
        (self.seat.left() == seat::Left::Request).then(|| self.request().1)
    }

    /// The handle that such a request closes.
    fn closing(&self) -> Option<u64> {
        self.unanswered()?;
        match Request::decode(self.request().0, false)?.operation? {
            Operation::Release { handle, .. } | Operation::ReleaseDir { handle, .. } => {
                Some(handle)
            }
            _ => None,
        }
    }

    /// Serves what is in the seat; `before` as in [`Session::serve`].
    pub(super) fn serve(
        &self,
        session: &Arc<Session>,
        body: &mut Body,
        before: impl FnOnce(&Request<'_>),
    ) -> Served {
        let (bytes, unique) = self.request();
        body.clear();
        match Request::decode(bytes, session.setxattr_extended()) {
            // A bug in one operation must not take the whole tree away.
            Some(request) => Journal::serve(unique, || {
                let is_lock = self.has_lock_request();
                if is_lock {
                    session.note_lock_request(unique, self.number, bytes);
                }
                let serve = || session.serve(&self.device, (request, None), body, before);
                let served = catch_unwind(AssertUnwindSafe(serve)).unwrap_or(Err(libc::EIO));
                if is_lock && !matches!(served, Ok(Answer::Later)) {
                    session.note_lock_result(unique, served.as_ref().err().map_or(0, |it| *it));
                }
                served
            }),
            None => Ok(Answer::Nothing),
        }
    }

    /// Answers what was served, and leaves the seat.
    pub(super) fn finish(&mut self, session: &Session, served: Served, body: &Body) {
        let unique = self.request().1;
        let is_answered_lock = self.has_lock_request() && !matches!(served, Ok(Answer::Later));
        self.reply(unique, served, body);
        self.seat.leave();
        if is_answered_lock {
            session.forget_lock_request(unique);
        }
        if let Some(lasting) = &session.lasting {
            lasting.journal.answered(unique);
        }
    }

    fn reply(&mut self, unique: u64, served: Served, body: &Body) {
        let (errno, body) = match &served {
            Ok(Answer::Nothing | Answer::Later) => return,
            Ok(Answer::Body) => (0, body.bytes()),
            Ok(Answer::Data(data)) => (0, data.as_slice()),
            Err(errno) => (*errno, &[][..]),
        };
        self.seat.keep_answer(errno, body);
        // It fails when the caller was killed meanwhile, or with the mount: nobody waits then.
        let heard = self.device.reply(unique, errno, body).is_ok();
        if heard && matches!(errno, libc::ESTALE | libc::EBADF) {
            let header = Request::decode(self.request().0, false).map(|request| request.header);
            log::warn!("what a program uses is not known: errno {errno} for {header:?}");
        }
    }

    /// Answers what an earlier process has taken from the kernel.
    fn answer_left(&mut self, session: &Arc<Session>) {
        match self.seat.left() {
            seat::Left::Nothing => {}
            seat::Left::Answered(errno, body) => {
                // Refused where the answer was out already.
                let _ = self.device.reply(self.request().1, errno, &body);
            }
            seat::Left::Request => {
                let (bytes, _) = self.request();
                let decoded = Request::decode(bytes, session.setxattr_extended());
                // How far these had got cannot be told: what is not forgotten costs a little memory,
                // what is forgotten twice would be missed.
                let forgets = decoded.is_none_or(|request| {
                    use Operation::{BatchForget, Forget, Interrupt};
                    matches!(
                        request.operation,
                        Some(Forget { .. } | BatchForget { .. } | Interrupt { .. })
                    )
                });
                if !forgets {
                    let mut body = Body::new();
                    let served = self.serve(session, &mut body, |_| ());
                    self.finish(session, served, &body);
                }
            }
        }
        self.seat.leave();
    }
}

impl Session {
    /// The kernel has got this handle of an open file.
    pub(super) fn note_open(&self, handle: u64, inode: InodeId, flags: u32) {
        if let Some(lasting) = &self.lasting {
            let again = libc::O_ACCMODE | libc::O_APPEND | libc::O_SYNC | libc::O_DIRECTORY;
            let flags = flags & again.cast_unsigned();
            let file = OpenFile { inode: inode.number, flags, request: Journal::served() };
            lasting.journal.put(Key::new(FILE, handle), &file);
        }
    }

    /// The kernel has closed a file.
    pub(super) fn note_closed(&self, handle: u64) {
        if let Some(lasting) = &self.lasting {
            lasting.journal.remove(Key::new(FILE, handle));
        }
    }

    /// INIT was answered with these flags.
    pub(super) fn note_agreed(&self, flags: u64) {
        if let Some(lasting) = &self.lasting {
            lasting.journal.put(Key::new(AGREED, 0), &flags);
        }
    }
}
