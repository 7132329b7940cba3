//! `flock` on a directory, between nodes and with outsiders. The kernel asks a file system for the locks of its files only.

use super::Personality;
use super::interruption::ERESTARTSYS;
use crate::quirks::Quirk;
use dvs_carry::InheritedDescriptor;
use dvs_fs::messages::LockKind;
use dvs_fs_client::OpenFolder;
use dvs_pool::Limits;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::TaskStatus;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// So many programs of a node can wait at a time; further ones get `ENOLCK`.
const MAX_WAITING: usize = 256;
/// With threads to spare for calls that do not wait, such as the one that ends the lock.
pub(super) const LOCKERS: Limits =
    Limits { queue: 4096, ..Limits::waiters("linux-flock", MAX_WAITING + 16) };
/// The first and the longest pause between two tries.
const PAUSES: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(16)];

/// Asks no file system.
fn is_directory(process: u32, number: i32) -> bool {
    dvs_sys::guest_file::open(process, &format!("fd/{number}"), libc::O_PATH | libc::O_DIRECTORY)
        .is_ok()
}

/// Whether a program is flock(1) and may lock a directory for its caller: elsewhere that would be opened anew.
pub(super) fn locks_for_caller(path: &[u8], descriptors: &[InheritedDescriptor]) -> bool {
    Quirk::LocksForCaller.applies_to(path)
        && descriptors.iter().any(|it| is_directory(std::process::id(), it.fd.as_raw_fd()))
}

impl Personality {
    /// Answers the call, or has that done. Does not wait.
    pub(super) fn flock(self: &Arc<Self>, call: &Notification) {
        let [number, operation] = [0, 1].map(|place| call.arguments[place] as u32 as i32);
        let kind = match operation & !libc::LOCK_NB {
            libc::LOCK_SH => Some(LockKind::Read),
            libc::LOCK_EX => Some(LockKind::Write),
            libc::LOCK_UN => Some(LockKind::Unlock),
            _ => None,
        };
        // No file is duplicated: closing that would wait for the file system, and be told to watchers.
        let kind = kind.filter(|_| self.files.forwards_locks() && is_directory(call.pid, number));
        let fd = kind.and_then(|_| self.last_caller.duplicate(call.pid, number));
        let (Some(kind), Some(fd)) = (kind, fd) else {
            let _ = self.listener.proceed(call.id);
            return;
        };
        let (personality, call) = (Arc::clone(self), *call);
        let waits = operation & libc::LOCK_NB == 0;
        self.lasting.iter().for_each(|calls| calls.lock().unwrap().note_folder_lock(call.id, true));
        let finished = move |personality: &Personality| {
            let journal = personality.lasting.iter();
            journal.for_each(|calls| calls.lock().unwrap().note_folder_lock(call.id, false));
        };
        let job = move || {
            let directory = File::from(fd);
            personality.migrations.note_directory_lock(&directory);
            let folder = personality.folder_of(&call, &directory);
            let done = folder.map(|folder| personality.lock_folder(&call, folder, kind, waits));
            // The program's own closing has to be the last.
            drop(directory);
            let _ = match done {
                None => personality.listener.proceed(call.id),
                Some(Ok(())) => personality.listener.answer(call.id, 0),
                Some(Err(libc::EINTR)) => {
                    personality.interrupt(&call);
                    Ok(())
                }
                Some(Err(errno)) => personality.listener.fail(call.id, errno),
            };
            finished(&personality);
        };
        if self.lockers.run(job).is_err() {
            let _ = self.listener.fail(call.id, libc::ENOLCK);
            finished(self);
        }
    }

    fn folder_of(&self, call: &Notification, directory: &File) -> Option<OpenFolder> {
        let status = TaskStatus::read(call.pid).ok().filter(|_| self.listener.is_valid(call.id))?;
        // The file server runs on this thread afterwards, and needs its own ids.
        let open = || self.files.open_folder(directory);
        let opened = dvs_sys::fsids::with_file_ids(status.uids[3], status.gids[3], || Ok(open()));
        // A rootless daemon cannot take other ids, and its own are mapped.
        opened.unwrap_or_else(|_| open())
    }

    fn lock_folder(
        &self,
        call: &Notification,
        folder: OpenFolder,
        kind: LockKind,
        waits: bool,
    ) -> Result<(), i32> {
        let first = self.files.lock_folder(folder, kind, !waits);
        if first != Err(libc::EAGAIN) || !waits {
            return first;
        }
        let has_room = self.waiting_for_folders.fetch_add(1, Relaxed) < MAX_WAITING;
        let done = if has_room { self.await_folder(call, folder, kind) } else { Err(libc::ENOLCK) };
        self.waiting_for_folders.fetch_sub(1, Relaxed);
        done
    }

    /// Tries again and again: nothing tells that a trapped caller has a signal, or is gone.
    fn await_folder(
        &self,
        call: &Notification,
        folder: OpenFolder,
        kind: LockKind,
    ) -> Result<(), i32> {
        let (mut pause, mut before) = (PAUSES[0], 0);
        loop {
            std::thread::sleep(pause);
            pause = (pause * 2).min(PAUSES[1]);
            let status =
                TaskStatus::read(call.pid).ok().filter(|_| self.listener.is_valid(call.id));
            let status = status.filter(|_| !self.is_stopped()).ok_or(libc::EINTR)?;
            let pending = status.pending & !status.blocked;
            if pending != 0 && status.threads == 1 {
                return Err(ERESTARTSYS);
            }
            // One that another thread takes is gone by the next look.
            if pending & std::mem::replace(&mut before, pending) != 0 {
                return Err(libc::EINTR);
            }
            match self.files.lock_folder(folder, kind, false) {
                Err(libc::EAGAIN) => {}
                done => return done,
            }
        }
    }
}
