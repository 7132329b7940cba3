//! What the personality needs from its surroundings, as traits: the launcher of its container, the
//! carrier of descriptors, the ways to other nodes, and the lease of pid blocks.

use dvs_carry::{
    CarriedDescriptor, InheritedDescriptor, LocalDescriptor, ProgramKey, Refusal,
    TerminalAttributes,
};
use dvs_container::launch::{LaunchId, LaunchSpec, LaunchStep, SignalSender, SocketRequest};
use dvs_container::view::{Seen, ViewRequest};
use dvs_sys::task::TaskStatus;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Why a message to another node was not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The node is gone.
    #[error("node {0} is gone")]
    Gone(u16),
    /// No answer in time.
    #[error("node {0} did not answer in time")]
    TimedOut(u16),
}

/// The linux personalities of the same DC on other nodes.
pub trait Peers: Send + Sync {
    /// Asks one and waits for its answer, which [`crate::Personality::handle_call`] gives there.
    ///
    /// # Errors
    /// See [`PeerError`].
    fn call(&self, to: u16, message: Vec<u8>, deadline: Duration) -> Result<Vec<u8>, PeerError>;

    /// Like [`Peers::call`], on the lane for bulk data.
    ///
    /// # Errors
    /// See [`PeerError`].
    fn call_bulk(
        &self,
        to: u16,
        message: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        self.call(to, message, deadline)
    }

    /// Tells one something; see [`crate::Personality::handle_post`]. Messages of one pair of nodes
    /// arrive in order. Must not wait for the peer.
    ///
    /// # Errors
    /// See [`PeerError`].
    fn post(&self, to: u16, message: Vec<u8>) -> Result<(), PeerError>;

    /// Does something, maybe on another thread, when what was told by [`Peers::post`] no longer waits for room.
    fn when_sent(&self, _to: u16, then: Box<dyn FnOnce() + Send>) {
        then();
    }

    /// Tells one something that follows what programs wrote, and goes with it: it arrives after all that
    /// [`Carry`] posted before. Its order to what [`Peers::post`] told is not known.
    ///
    /// # Errors
    /// See [`PeerError`].
    fn post_with_output(&self, to: u16, message: Vec<u8>) -> Result<(), PeerError>;
}

/// A program that exists now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Launched {
    /// Pid in the DC.
    pub pid: u32,
    /// Pid outside.
    pub host_pid: u32,
}

/// Why a program was not launched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{step:?}: {}", std::io::Error::from_raw_os_error(*.errno))]
pub struct LaunchFailure {
    /// errno.
    pub errno: i32,
    /// What failed.
    pub step: LaunchStep,
}

/// Called when a program exists, is held, or could not be started; once.
pub type LaunchDone = Box<dyn FnOnce(Result<Launched, LaunchFailure>) + Send>;
/// Called when a signal was sent, or with an errno; once.
pub type SignalDone = Box<dyn FnOnce(Result<(), i32>) + Send>;

/// The launcher of the container. Requests of one thread are carried out in their order.
pub trait Launch: Send + Sync {
    /// A number for the next launch.
    fn next_id(&self) -> LaunchId;

    /// Starts or holds a program; waits until it exists. Its end may be reported before this returns.
    ///
    /// # Errors
    /// See [`LaunchFailure`].
    fn launch(
        &self,
        id: LaunchId,
        spec: LaunchSpec,
        passed: Vec<OwnedFd>,
    ) -> Result<Launched, LaunchFailure>;

    /// The same without waiting. `done` is called before any report of the program's end, or (when
    /// nothing can be asked) before this returns; it must not wait.
    fn launch_then(&self, id: LaunchId, spec: LaunchSpec, passed: Vec<OwnedFd>, done: LaunchDone);

    /// See [`dvs_container::launch::LauncherRequest::SeekListener`].
    ///
    /// # Errors
    /// errno; `ENOSYS` unless implemented.
    fn seek_listener(&self) -> Result<OwnedFd, i32> {
        Err(libc::ENOSYS)
    }

    /// See [`dvs_container::launch::LauncherRequest::TrapSeeks`].
    fn trap_seeks(&self, _id: LaunchId) {}

    /// See [`dvs_container::launch::LauncherRequest::ChooseSegmentId`].
    ///
    /// # Errors
    /// errno; `ENOSYS` unless implemented.
    fn choose_segment_id(&self, _id: u32) -> Result<(), i32> {
        Err(libc::ENOSYS)
    }

    /// The launcher's own pid, outside: parent of what it starts.
    fn process(&self) -> u32;

    /// The processes of the container: pid outside, pid inside.
    fn processes(&self) -> Vec<(u32, u32)>;

    /// The same for `dvs ps`, at a cost that need not grow with the other processes of the host.
    fn processes_for_listing(&self) -> Vec<(u32, u32)> {
        self.processes()
    }

    /// Opens a file in the container, as its root.
    ///
    /// # Errors
    /// errno.
    fn open(&self, path: &[u8], flags: i32) -> Result<OwnedFd, i32>;

    /// Asks something about processes of other nodes in `/proc`; the answer, and a descriptor that came with it.
    ///
    /// # Errors
    /// errno.
    fn view(&self, request: ViewRequest) -> Result<(Seen, Option<OwnedFd>), i32>;

    /// Makes a socket in the container.
    ///
    /// # Errors
    /// errno.
    fn socket(&self, request: SocketRequest) -> Result<OwnedFd, i32>;

    /// Lets a held program go on.
    fn release(&self, id: LaunchId);

    /// Ends a held program; no exit is reported for it.
    fn abort(&self, id: LaunchId);

    /// Sends a signal from inside the container.
    ///
    /// # Errors
    /// errno.
    fn signal(&self, target: i32, signal: i32, sender: Option<SignalSender>) -> Result<(), i32>;

    /// The same without waiting; `done` must not wait either.
    fn signal_then(&self, target: i32, signal: i32, sender: Option<SignalSender>, done: SignalDone);

    /// Has a program stop (`SIGSTOP`) or go on as its ghost does, see
    /// [`dvs_container::launch::LauncherRequest::Order`].
    fn order(&self, id: LaunchId, number: u32, signal: i32, sender: SignalSender);

    /// The next process made in the container gets this pid, or the first free one above.
    ///
    /// # Errors
    /// errno.
    fn aim_pids(&self, next: u32) -> Result<(), i32>;

    /// The pid that was given out last. Waits while the container is paused.
    ///
    /// # Errors
    /// errno.
    fn last_pid(&self) -> Result<u32, i32>;
}

/// Called when something is done, once.
pub type Done = Box<dyn FnOnce() + Send>;

/// The carrier of inherited descriptors, both sides of it.
pub trait Carry: Send + Sync {
    /// At home: prepares a program's descriptors for another node; `process` is its pid outside.
    ///
    /// # Errors
    /// Why the program has to stay.
    fn export(
        &self,
        to: u16,
        program: ProgramKey,
        process: u32,
        descriptors: Vec<InheritedDescriptor>,
    ) -> Result<Vec<CarriedDescriptor>, Refusal>;
    /// At home: the program was not placed.
    fn withdraw(&self, program: ProgramKey);
    /// At home: calls back when everything that the ended program wrote has been written.
    fn drain(&self, program: ProgramKey, done: Done);
    /// Like `drain`. The callback gets `false` if the program's node was lost with some of the output.
    fn drain_checked(&self, program: ProgramKey, done: Box<dyn FnOnce(bool) + Send>) {
        self.drain(program, Box::new(move || done(true)));
    }
    /// At home: what the program writes, and its end of file, waits for as many releases.
    fn hold(&self, program: ProgramKey);
    /// At home: see `hold`.
    fn release(&self, program: ProgramKey);
    /// At home: the program and its ghost are over.
    fn finished(&self, program: ProgramKey);
    /// Away: what the program gets. Waits for the launcher if there is a socket among it.
    ///
    /// # Errors
    /// errno.
    fn import(
        &self,
        from: u16,
        program: ProgramKey,
        descriptors: Vec<CarriedDescriptor>,
    ) -> Result<Vec<LocalDescriptor>, i32>;
    /// Away: the program is held as `process` (its pid outside), and has its descriptors; `duplicate` gives a
    /// copy of one by its number. False: it should not run here.
    fn body_ready(
        &self,
        program: ProgramKey,
        process: u32,
        duplicate: &dyn Fn(i32) -> Option<OwnedFd>,
    ) -> bool;
    /// Away: the program was not started.
    fn discard(&self, program: ProgramKey);
    /// At home: size or attributes of the program's terminal may have changed.
    fn terminal_changed(&self, program: ProgramKey);
    /// Away: whether the terminal with this device number stands in for one of another node.
    fn is_stand_in(&self, device: u64) -> bool;
    /// Away: has something done to the real terminal, if the one with this device number is a stand-in.
    fn order_terminal(&self, device: u64, order: dvs_carry::TerminalOrder);
    /// Away: has a stand-in send the signal of a key to its foreground; whether it has.
    fn press_key(&self, device: u64, signal: i32) -> bool;
    /// Away: a program will not wait when it writes into the pipe of this inode: a stand-in gets the room of a native one.
    fn keep_room(&self, inode: u64);
    /// Away: a program sets the attributes of a stand-in (and drops what was typed); errno. `None`: it
    /// is none.
    fn set_terminal(
        &self,
        device: u64,
        attributes: TerminalAttributes,
        flush: bool,
    ) -> Option<Result<(), i32>>;
    /// Away: the program ended, by a signal if `killed`, and what it had open is closed.
    fn body_ended(&self, program: ProgramKey, killed: bool);
    /// A node is gone.
    fn node_gone(&self, node: u16);
    /// The carrier that moves the descriptors of migrating processes; `None` if they cannot move.
    fn carrier(&self) -> Option<&dvs_carry::Carrier> {
        None
    }
}

/// A program that connects a unix socket.
#[derive(Debug, Clone, Copy)]
pub struct Connecting<'a> {
    /// Its socket, in no connection.
    pub socket: &'a OwnedFd,
    /// `SOCK_*`.
    pub kind: i32,
    /// A path, or after a NUL an abstract name.
    pub name: &'a [u8],
    /// How it finds a path.
    pub standpoint: &'a dvs_container::launch::Standpoint,
    /// To be held while the socket is connected here: for that moment the name has a listener that is no server.
    pub joining: &'a std::sync::Mutex<()>,
    /// The program, in the host's ids.
    pub program: &'a TaskStatus,
}

/// Unix sockets of programs on other nodes.
pub trait Connections: Send + Sync {
    /// The other nodes of the DC, from before its first program on.
    fn others(&self) -> Vec<u16>;

    /// Connects the program's socket to the one that has the name there. May wait.
    ///
    /// # Errors
    /// errno as connect(2) has it; `EAGAIN` when too many wait at that socket.
    fn connect(&self, node: u16, connecting: &Connecting<'_>) -> Result<(), i32>;

    /// Whether the file at an absolute path is that of a socket for connections on this node. May wait.
    fn leads_here(&self, path: &[u8]) -> bool;
    /// What a path means from the root of a thread (its pid outside), as `O_PATH`.
    fn find(&self, thread: u32, path: &[u8]) -> Option<OwnedFd>;

    /// A thread is about to bind a socket of datagrams to a path in the tree, by itself: programs of all nodes will
    /// find it when it has.
    ///
    /// # Errors
    /// errno: those of other nodes will not.
    fn binds(&self, thread: u32, socket: &OwnedFd, name: &[u8]) -> Result<(), i32>;

    /// Has programs of all nodes find a socket of datagrams by a name outside the tree; `bind` is called when this
    /// node is to have it. May wait.
    ///
    /// # Errors
    /// errno as bind(2) has it; `EOPNOTSUPP`: programs of other nodes cannot find it, and nothing was done.
    fn bind_everywhere(
        &self,
        socket: &OwnedFd,
        name: &[u8],
        bind: &dyn Fn() -> Result<(), i32>,
    ) -> Result<(), i32>;

    /// Returns when all nodes know which sockets of datagrams were closed here until now.
    fn tell_ends(&self);

    /// Whether [`Connections::settle`] may have to wait.
    fn is_unsettled(&self) -> bool;

    /// A program here has ended: returns when the datagrams that it has sent are there, and all nodes know which
    /// sockets have ended with it.
    fn settle(&self);

    /// Waits, for a bounded time, until a thread's relayed output has reached the real pipes and sockets.
    fn flush_output(&self, _thread: u32) {}

    /// Whether any program on this node may have relayed output that is not yet written. Does not wait.
    fn has_unflushed_output(&self) -> bool {
        false
    }

    /// Waits up to a second for the relayed output of a thread that is about to send a signal.
    fn flush_before_signal(&self, _thread: u32) {}

    /// Waits up to a second for the standard output and error of a thread that is about to be placed, and of its parent.
    fn flush_before_placement(&self, _thread: u32) {}

    /// Whether the socket with this inode was passed to another node and may have holders on both.
    fn is_shared(&self, _inode: u64) -> bool {
        false
    }

    /// Shuts such a socket down for writing after the other nodes' output. The channel closes then.
    fn shut_down_after_output(&self, _socket: &OwnedFd) -> Option<std::sync::mpsc::Receiver<()>> {
        None
    }
}
