//! Names that only this client's mounts know: of attached descriptions, ends of FIFOs and stand-ins for sockets.

use super::Client;
use crate::attach::{AttachToken, Attached, RemoteDescription, Waiting};
use crate::sockets::{Hidden, SocketFile, depth};
use dvs_fs::messages::InodeId;
use std::sync::Arc;
use std::time::Instant;

impl Client {
    /// Gives a name under which `description` can be opened once, soon, through a mount of this
    /// client.
    ///
    /// # Errors
    /// `ENFILE`: too many wait to be opened.
    pub fn attach(
        &self,
        description: Arc<dyn RemoteDescription>,
        like: Attached,
    ) -> Result<AttachToken, i32> {
        let (mut table, weak) = (self.attached.lock().unwrap(), Arc::downgrade(&description));
        let (token, over) = table.add(description, like, Instant::now(), rand::random());
        drop(table);
        if let Ok(token) = &token {
            self.seeking.note_unseekable(token, weak, like.flags);
        }
        for waiting in over {
            waiting.description.closed();
        }
        token
    }

    /// Takes a name back. A description that was not opened under it is told so by `closed`.
    pub fn detach(&self, token: &AttachToken) {
        let waiting = self.attached.lock().unwrap().remove(token);
        if let Some(waiting) = waiting {
            waiting.description.closed();
        }
    }

    pub(crate) fn take_attached(&self, name: &[u8]) -> Option<Waiting> {
        self.attached.lock().unwrap().take(name, Instant::now())
    }

    /// Opens an end of a FIFO (the writers' end, or itself) through `open`, which is given a path of the
    /// mount that is good once.
    ///
    /// # Errors
    /// `ENFILE` over [`crate::fifo::MAX_FIFO_NAMES`]; `ENOENT`: nobody has the FIFO here; those of
    /// `open`.
    pub fn open_fifo<T>(
        &self,
        fifo: InodeId,
        writers: bool,
        open: impl Fn(&[u8]) -> Result<T, i32>,
    ) -> Result<T, i32> {
        let name = self.fifos.lock().unwrap().add(fifo, writers, rand::random());
        let name = name.ok_or(libc::ENFILE)?;
        let opened = open(&[b"/", name.as_slice()].concat());
        self.take_fifo(&name);
        opened
    }

    /// Opens a shared memory file that may have no name any more. `open` gets a path that is valid once.
    ///
    /// The kernel sees the same inode as under any other name, so all users on this node share its pages and futexes.
    ///
    /// # Errors
    /// `ENFILE` over [`crate::fifo::MAX_FIFO_NAMES`]; those of `open`.
    pub fn open_shared_memory<T>(
        &self,
        file: InodeId,
        open: impl FnOnce(&[u8]) -> Result<T, i32>,
    ) -> Result<T, i32> {
        self.open_by_number(crate::fifo::MEMORY_PREFIX, file, open)
    }

    /// The same for a deleted file elsewhere in the tree, which some node still has open.
    ///
    /// # Errors
    /// As [`Client::open_shared_memory`].
    pub fn open_deleted<T>(
        &self,
        file: InodeId,
        open: impl FnOnce(&[u8]) -> Result<T, i32>,
    ) -> Result<T, i32> {
        self.open_by_number(crate::fifo::DELETED_PREFIX, file, open)
    }

    /// While `file` is set, a thread's `O_TMPFILE` opens it instead of a new file. The kernel lets a file without a
    /// name be linked only if it was opened that way.
    pub fn reuse_tmpfile(&self, thread: u32, file: Option<InodeId>) {
        let mut reused = self.reused_tmpfiles.lock().unwrap();
        match file {
            Some(file) => reused.insert(thread, file),
            None => reused.remove(&thread),
        };
    }

    fn open_by_number<T>(
        &self,
        prefix: &str,
        file: InodeId,
        open: impl FnOnce(&[u8]) -> Result<T, i32>,
    ) -> Result<T, i32> {
        let name = self.fifos.lock().unwrap().add_file(prefix, file, rand::random());
        let name = name.ok_or(libc::ENFILE)?;
        let opened = open(&[b"/", name.as_slice()].concat());
        self.take_fifo(&name);
        opened
    }

    pub(crate) fn take_fifo(&self, name: &[u8]) -> Option<(InodeId, bool)> {
        self.fifos.lock().unwrap().take(name)
    }

    /// The path of the folder with the hidden names of sockets, see [`crate::sockets`]. Whoever may open it once keeps
    /// it open.
    #[must_use]
    pub fn socket_folder(&self) -> Vec<u8> {
        [b"/", self.sockets.lock().unwrap().folder()].concat()
    }

    /// A hidden folder in which a stand-in for a socket can be bound by the name `written`.
    ///
    /// # Errors
    /// `EINVAL`: the name leads up again; `ENFILE` over [`crate::sockets::MAX_SOCKET_NAMES`].
    pub fn room_for_socket(&self, file: SocketFile, written: &[u8]) -> Result<Vec<u8>, i32> {
        let folders = depth(written).ok_or(libc::EINVAL)?;
        self.sockets.lock().unwrap().add(Hidden::Room(file, folders)).ok_or(libc::ENFILE)
    }

    /// A hidden name that leads to a socket of this node, whatever becomes of its own.
    ///
    /// # Errors
    /// `ENFILE`, as above.
    pub fn door_to_socket(&self, object: InodeId) -> Result<Vec<u8>, i32> {
        self.sockets.lock().unwrap().add(Hidden::Door(object)).ok_or(libc::ENFILE)
    }

    /// Takes a hidden name back.
    pub fn unhide_socket(&self, name: &[u8]) {
        self.sockets.lock().unwrap().remove(name);
        let all = self.invalidators.read().unwrap();
        let kernels: Vec<_> = all.iter().map(|(_, kernel)| Arc::clone(kernel)).collect();
        drop(all);
        kernels.iter().for_each(|kernel| kernel.hidden(name));
    }

    pub(crate) fn hidden_socket(&self, name: &[u8]) -> Option<Hidden> {
        self.sockets.lock().unwrap().get(name)
    }

    pub(crate) fn is_socket_folder(&self, name: &[u8]) -> bool {
        self.sockets.lock().unwrap().folder() == name
    }
}
