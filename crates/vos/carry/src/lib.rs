//! What an inherited descriptor of a placed program becomes on the other node.
//!
//! A [`Carrier`] serves one (node, DC). Its [`Exporter`] takes the descriptors of a program that goes
//! to another node; the [`CarriedDescriptor`]s travel in the linux personality's own messages; the
//! [`Importer`] of the other node makes [`LocalDescriptor`]s of them. From then on the two carriers
//! talk to each other in [`CarryMessage`]s:
//!
//! | at home | away |
//! |---|---|
//! | write end of a pipe | a local pipe, emptied into home's as there is room in it |
//! | read end of a pipe | a local pipe, filled with copies; home's is emptied as the body reads |
//! | the same for a second program, or with the write end | a file whose every read is done at home |
//! | end of a `socketpair` of streams | an end of a local pair: written like the one, read like the other |
//! | terminal | a local pseudo terminal, emptied into home's; typed input comes when it is waited for |
//! | regular file | kept open at home, read and written there ([`SharedDescription`]) |
//! | FIFO of the tree | as a pipe |
//! | `/dev/null` and the like, directories, `O_PATH` | opened anew by path |
//! | everything else | refused: the program stays at home ([`Refusal`]) |
//!
//! Life of a program: `export` at home, `import` away, the body runs; then `body_ended` away and
//! `drain` at home, whose callback says that the exit may be shown. If it does not come to run: `abort`
//! on both sides. Nothing polls: every wait is for an event of a descriptor or a message.
//!
//! Known limits: a process at home that reads from a pipe at the same time as a placed program may see
//! bytes that the program sees too; status flags changed after the placement are not carried; `splice`, `F_SETPIPE_SZ` and the like act on the local pipe.

#![forbid(unsafe_code)]

mod classify;
pub mod core;
mod description;
pub mod descriptor;
mod engine;
mod exporter;
pub mod fifo;
mod identity;
mod importer;
pub mod memory;
pub mod messages;
mod originals;
mod reading;
mod retained;
mod sockets;
#[cfg(test)]
mod test_random;
mod transport;

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

pub use classify::{FOREIGN_INODE, has_offset, inode_number, is_kernel_file, needs_no_path};
pub use description::{MAX_LOCK_WAITERS, MAX_WORKERS, SharedDescription};
pub use descriptor::{
    Carried, CarriedDescriptor, InheritedDescriptor, Kind, Local, LocalDescriptor, MAX_DESCRIPTORS,
    Refusal,
};
pub use engine::{
    DrainOutcome, MAX_DESCRIPTIONS, MAX_READS, MAX_REQUESTS, MAX_STREAMS, TerminalHost,
};
pub use exporter::Exporter;
pub use fifo::{
    FifoEnd, FifoHost, FifoId, FifoMessage, FifoRefusal, MAX_FIFOS, Opener, PeerMessage,
};
pub use identity::{IdMap, IdRange, OVERFLOW_ID};
pub use importer::{ImportError, Importer};
pub use messages::{
    CarryMessage, DescriptionId, DescriptionOperation, DescriptionOutcome, FileAttributes,
    MAX_MESSAGE, MAX_PAYLOAD, MAX_RECORD, MAX_RECORDS, MAX_STREAM_DATA, MessageError, PROTOCOL,
    Position, ProgramKey, StreamId, TerminalAttributes, TerminalOrder, TerminalSize,
};
pub use originals::Original;
pub use reading::Wake;
pub use retained::{Streams, duplicate_streams};
pub use sockets::{
    Holders, MAX_SOCKET_DATA, MAX_SOCKETS, Maker, Parcel, SocketHost, SocketLooks, SocketNote,
};
pub use transport::{AttachRequest, Attacher, CarryTransport, NoAttacher, NodeGone};

use dvs_sys::error::SysError;

/// Settings of a carrier.
#[derive(Debug, Clone)]
pub struct CarrierConfig {
    /// This node.
    pub node: u16,
    /// Multiplexer of the container's pseudo terminals (`/proc/PID/root/dev/pts/ptmx`).
    pub multiplexer: PathBuf,
    /// The container's user ids.
    pub uids: IdMap,
    /// The container's group ids.
    pub gids: IdMap,
}

impl CarrierConfig {
    /// For a node whose ids are the container's and whose terminals are the host's.
    #[must_use]
    pub fn new(node: u16) -> Self {
        CarrierConfig {
            node,
            multiplexer: dvs_sys::terminal::PTMX.into(),
            uids: IdMap::default(),
            gids: IdMap::default(),
        }
    }

    /// Makes the calling thread one whose requests the container's mount accepts: those of users whom
    /// its user namespace does not know fail with `EOVERFLOW`. Which user it is does not matter, since
    /// all files are open already.
    fn enter(&self) {
        if let (Some(uid), Some(gid)) = (self.uids.any(), self.gids.any()) {
            // Without the right to do it this node's user is the one that is mapped.
            let _ = dvs_sys::fsids::set_thread_file_ids(uid, gid);
        }
    }

    /// Attributes with the owner as the container has it.
    fn inside(&self, found: FileAttributes) -> FileAttributes {
        FileAttributes {
            uid: self.uids.owner_inside(found.uid),
            gid: self.gids.owner_inside(found.gid),
            ..found
        }
    }
}

/// Counts of what a carrier keeps alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Streams of programs placed elsewhere.
    pub exported: usize,
    /// Streams of bodies that run here.
    pub imported: usize,
    /// Descriptions kept for bodies elsewhere.
    pub descriptions: usize,
}

/// The carrier of one (node, DC). Dropping it ends its streams and threads.
#[derive(Debug)]
pub struct Carrier {
    engine: Arc<engine::Engine>,
}

impl Carrier {
    /// Starts it.
    pub fn start(
        config: CarrierConfig,
        transport: Arc<dyn CarryTransport>,
        attacher: Arc<dyn Attacher>,
    ) -> Result<Carrier, SysError> {
        Ok(Carrier { engine: engine::Engine::start(config, transport, attacher)? })
    }

    /// Home's side.
    #[must_use]
    pub fn exporter(&self) -> Exporter {
        Exporter::new(Arc::clone(&self.engine))
    }

    /// Away's side.
    #[must_use]
    pub fn importer(&self) -> Importer {
        Importer::new(Arc::clone(&self.engine))
    }

    /// From now on FIFOs of the tree reach over nodes. `registrar` is the container's home.
    pub fn bridge_fifos(&self, registrar: u16, host: Arc<dyn FifoHost>) {
        self.engine.bridge_fifos(registrar, host);
    }

    /// From now on what is typed reaches programs elsewhere: `host` sees whether they wait for it.
    pub fn watch_terminals(&self, host: Arc<dyn TerminalHost>) {
        self.engine.watch_terminals(host);
    }

    /// Calls `report` when a placed program has read bytes of a pipe or socket that a process of this node has read too. It comes
    /// before the program's drain ends, and must not wait.
    pub fn on_double_read(&self, report: Arc<dyn Fn(ProgramKey) + Send + Sync>) {
        self.engine.locked(|state, _| state.home_on_double_read(report));
    }

    /// From now on programs that inherit an end of a `socketpair` can be placed, and placed here.
    pub fn carry_sockets(&self, host: Arc<dyn SocketHost>) {
        self.engine.sockets.begin(host);
    }

    /// Whether placed programs hold the socket with this inode.
    #[must_use]
    pub fn is_exported_socket(&self, inode: u64) -> bool {
        self.engine.sockets.exported.contains(inode)
    }

    /// Shuts a socket down for writing once it has all that placed programs have written. The channel closes then.
    /// `None` if no placed program holds the socket.
    #[must_use]
    pub fn shut_down_after_output(&self, socket: &OwnedFd) -> Option<Receiver<()>> {
        let inode = dvs_sys::stat::fstat(socket).ok()?.inode;
        let socket = self.is_exported_socket(inode).then(|| socket.try_clone())?.ok()?;
        let (waiter, done) = channel();
        let then = sockets::Then::new(move || drop(waiter));
        self.engine.sockets.tell(move |relay| relay.shut_down(&socket, inode, then));
        Some(done)
    }

    /// The inodes of the stand-ins whose output may not have reached the real pipe or terminal.
    #[must_use]
    pub fn unflushed_outputs(&self) -> Vec<u64> {
        self.engine.unflushed_inodes()
    }

    /// The inodes of all stand-ins for inherited sockets.
    #[must_use]
    pub fn stand_in_sockets(&self) -> Vec<u64> {
        self.engine.sockets.stand_in_inodes()
    }

    /// Drops `waiter` once all that was written to the stand-in with this inode has reached the real object. All nodes
    /// must understand [`CarryMessage::StreamFlush`].
    pub fn flush_output(&self, inode: u64, waiter: Sender<()>) {
        let waiter = Arc::new(sockets::Then::new(move || drop(waiter)));
        self.engine.locked(|state, effects| state.flush(inode, &waiter, effects));
        self.engine.sockets.tell(move |relay| relay.flush(inode, waiter));
    }

    /// Whether the terminal with this device number stands in for one of another node.
    #[must_use]
    pub fn is_stand_in(&self, device: u64) -> bool {
        self.engine.is_stand_in(device)
    }

    /// Has something done to the real terminal, if the one with this device number is a stand-in.
    pub fn order_terminal(&self, device: u64, order: TerminalOrder) {
        self.engine.locked(|state, effects| state.away_order(device, order, effects));
    }

    /// Has a stand-in send the signal of a key to its foreground; whether it has.
    #[must_use]
    pub fn press_key(&self, device: u64, signal: i32) -> bool {
        self.engine.locked(|state, _| state.away_press(device, signal))
    }

    /// A program will not wait when it writes into the pipe of this inode: a stand-in gets the room of a native one.
    pub fn keep_room(&self, inode: u64) {
        self.engine.locked(|state, _| state.away_keep_room(inode));
    }

    /// A program sets the attributes of its terminal, and drops what was typed if `flush`; errno.
    /// `None`: it is no stand-in.
    pub fn set_terminal(
        &self,
        device: u64,
        attributes: TerminalAttributes,
        flush: bool,
    ) -> Option<Result<(), i32>> {
        self.engine.set_terminal(device, attributes, flush)
    }

    /// Does a program's `lseek` on the real description behind a proxy file, and returns the offset or an errno.
    /// `None` if the program's own call is right.
    #[must_use]
    pub fn seek_shared(
        &self,
        file: std::fs::File,
        offset: i64,
        whence: i32,
    ) -> Option<Result<u64, i32>> {
        let seek = move |attacher: &dyn Attacher| attacher.seek_shared(&file, offset, whence);
        self.engine.with_proxy(seek).unwrap_or(Some(Err(libc::EAGAIN)))
    }

    /// Updates this kernel's offset and size of a proxy file. `sendfile` and its like read by those, without a request.
    pub fn refresh_proxy(&self, file: std::fs::File) {
        self.engine.with_proxy(move |attacher| {
            attacher.seek_shared(&file, 0, libc::SEEK_CUR);
            // This asks for the size, and then fails.
            let _ = dvs_sys::pipe::seek_by(&file, i64::MIN, libc::SEEK_END);
        });
    }

    /// A thread is about to open an end of a FIFO: for reading (and perhaps writing too) the FIFO
    /// itself, for writing the writers' end. Returns when it may go on, after at most a message or
    /// two; it waits for its other end in the kernel, and so does an open without `O_NONBLOCK`.
    /// Where another node reads the FIFO, the answer is what to open instead, with these `attributes`.
    ///
    /// # Errors
    /// [`FifoRefusal`]: the open is to fail.
    pub fn fifo_opening(
        &self,
        fifo: FifoId,
        end: FifoEnd,
        opener: Opener,
        attributes: FileAttributes,
    ) -> Result<Option<Arc<SharedDescription>>, FifoRefusal> {
        self.engine.fifo_opening(fifo, end, opener, attributes)
    }

    /// A message from another node, in the order in which they were posted. Never waits; posts what
    /// follows from it in the calling thread.
    pub fn deliver(&self, from: u16, message: CarryMessage) {
        self.engine.deliver(from, message);
    }

    /// Another node is gone. Output that had arrived is written, then its pipes are closed; what its
    /// bodies had not read stays in the pipes; drains end with [`DrainOutcome::Lost`].
    pub fn node_gone(&self, node: u16) {
        self.engine.node_gone(node);
    }

    /// What is alive.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let (exported, imported, descriptions) = self.engine.counts();
        let (reals, stand_ins) = self.engine.sockets.counts();
        Counts { exported: exported + reals, imported: imported + stand_ins, descriptions }
    }

    /// Ends all streams and threads; everything later does nothing.
    pub fn stop(&self) {
        self.engine.stop();
    }
}

impl Drop for Carrier {
    fn drop(&mut self) {
        self.engine.stop();
    }
}
