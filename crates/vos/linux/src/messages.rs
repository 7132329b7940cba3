//! What the linux personalities of one DC say to each other, one per node.
//!
//! A frame is the version followed by one postcard value. A peer's bytes are checked here: a frame of
//! another version, over the bound or with bytes left over is an error, never a partial value.

use crate::core::Placement;
use crate::core::sharing::Thing;
use crate::core::usage::Usage;
use crate::migration::{MigrationRequest, MigrationStatus, Step};
use dvs_carry::CarriedDescriptor;
use dvs_container::launch::{Bytes, LaunchSpec, MAX_STRINGS, SignalSender};
use dvs_container::view::{Look, Seen};
use dvs_fs::messages::InodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Version of these messages.
pub const VERSION: u16 = 18;
/// Longest frame: a program's strings and its descriptors.
pub const MAX_FRAME: usize = MAX_STRINGS + (64 << 10);

/// Room that a frame is begun with: enough for most messages.
const SHORT: usize = 256;

/// Why a frame was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Another version.
    #[error(
        "a peer speaks version {0} of the linux personality's messages, this node {VERSION}; run the same version of dvs on both"
    )]
    Version(u16),
    /// Not a message.
    #[error("a peer's message could not be understood")]
    Malformed,
    /// Over [`MAX_FRAME`].
    #[error("a message of {0} bytes is over the limit of {MAX_FRAME}")]
    TooLong(usize),
}

/// Encodes a message.
///
/// # Errors
/// [`FrameError::TooLong`].
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, FrameError> {
    let mut start = Vec::with_capacity(SHORT);
    start.extend_from_slice(&VERSION.to_le_bytes());
    let bytes = postcard::to_extend(message, start).map_err(|_| FrameError::Malformed)?;
    if bytes.len() > MAX_FRAME { Err(FrameError::TooLong(bytes.len())) } else { Ok(bytes) }
}

/// Decodes a message.
///
/// # Errors
/// See [`FrameError`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, FrameError> {
    if bytes.len() > MAX_FRAME {
        return Err(FrameError::TooLong(bytes.len()));
    }
    let (version, rest) = bytes.split_first_chunk().ok_or(FrameError::Malformed)?;
    let version = u16::from_le_bytes(*version);
    if version != VERSION {
        return Err(FrameError::Version(version));
    }
    match postcard::take_from_bytes(rest) {
        Ok((message, [])) => Ok(message),
        _ => Err(FrameError::Malformed),
    }
}

/// Asked of another node and answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Hold this program ready. Answer: `Prepared`, `Impossible` or `NotPrepared`.
    Prepare(Box<Prepare>),
    /// Parent, process group and session of a process of the node, in the DC's pids. Answer:
    /// `Identity`.
    Identity {
        /// Its pid.
        pid: u32,
    },
    /// A ghost shall join this process group (0: its own). Answer: `Done`.
    SetGroup {
        /// The ghost's pid.
        pid: u32,
        /// The group.
        group: u32,
    },
    /// A ghost shall begin a session. Answer: `Done`.
    NewSession {
        /// The ghost's pid.
        pid: u32,
    },
    /// A ghost shall be sent this signal when its parent ends (0: none). Answer: `Done`.
    DeathSignal {
        /// The ghost's pid.
        pid: u32,
        /// The signal.
        signal: u8,
    },
    /// A placed program there shall have this limit, or priority. Answer: `Done`.
    Set {
        /// Its pid.
        pid: u32,
        /// What.
        setting: Setting,
        /// Who wants it.
        setter: Setter,
    },
    /// The same, to the node whose pid it is, for a program of the asker. Answer: `Done`.
    SetFor {
        /// Its pid.
        pid: u32,
        /// What.
        setting: Setting,
        /// Who wants it.
        setter: Setter,
    },
    /// The nice value of a process there. Answer: `Nice`.
    NiceOf {
        /// Its pid.
        pid: u32,
    },
    /// Programs of the asking node begin to have names of unix sockets. Answer: `Done`.
    OffersSockets,
    /// A directory has been renamed and is there now: whoever has it as working directory on that node
    /// is to know. Answer: `Done`.
    Moved {
        /// Which.
        directory: InodeId,
        /// The number of the one that it is in.
        parent: u64,
        /// Its name there.
        name: Bytes,
    },
    /// Whether a process there is attached to the System V memory with this key. Answer: `Done`, `EBUSY` if so.
    IsAttached(i32),
    /// Answer `Done` when nothing runs there that this node, which is lost, had placed.
    Clear(u16),
    /// Whether a program there runs from a file. Answer: `Done`, `ETXTBSY` if so.
    Runs {
        /// Its number in the tree.
        file: u64,
    },
    /// Whether anybody is left in the process group of a program that has ended there. Answer: `Done`, `ESRCH`
    /// if not.
    HasMembers(Placement),
    /// Whether the group of a ghost is not orphaned. Answer: `Done`, `EIO` if it is.
    HasShell(Placement),
    /// A program of the asker calls `kill(-1)`. Answer: `Done`.
    SignalAll {
        /// The signal.
        signal: i32,
        /// Its sender.
        sender: SignalSender,
    },
    /// Whether a ghost's job is in the background of its terminal. Answer: `Foreground`.
    Background {
        /// Whose ghost.
        placement: Placement,
        /// What the job is sent if so: `SIGTTIN`, `SIGTTOU`, or 0.
        signal: i32,
    },
    /// A signal for a process or group that is known there. Answer: `Done`.
    Signal {
        /// Process (above 0) or process group (below -1).
        target: i32,
        /// Signal, 0 to test.
        signal: i32,
        /// Who sends it.
        sender: SignalSender,
    },
    /// What that node holds back of files is to go to their server. Answer: `Done`.
    Flush,
    /// The processes whose pids are that node's, wherever they run. Answer: `Seen`, with their numbers.
    Processes,
    /// Something in `/proc` of a process there. Answer: `Seen`, or `Elsewhere`.
    Look(Look, Manner),
    /// One of its tables of sockets, by its place in [`dvs_container::view::TABLES`]. Answer: `Seen`.
    Sockets(u8),
    /// Whether a socket for connections there has an abstract name. Answer: `Done`; `EADDRINUSE` if so, `EAGAIN` if one is
    /// about to get it.
    HasName {
        /// `SOCK_*`.
        kind: i32,
        /// With its NUL.
        name: Bytes,
    },
    /// Start a migration, or report on one. Answer: `Migration`.
    Migrate(MigrationRequest),
    /// One step of the transfer with this number, which the asking node chose. Answer: `Restore`.
    Restore(u64, Box<Step>),
    /// List the roots of the node's process trees. Answer: `Roots`.
    Roots,
    /// Measure the node's processes for the balancer. Answer: `Sample`.
    Sample {
        /// The container's memory limit on each node.
        memory_limit: Option<u64>,
    },
    /// A restored checkpoint uses these pids, so they must not be allocated. Answer: `Done`.
    SkipPids(Vec<u32>),
    /// Begin or end delaying Unix connections for the sender's transfer with this number. Answer: `Done`.
    DelayConnects(u64, bool),
    /// Queue the connections that waited at a listener which has moved to the node. Answer: `Done`.
    Enqueue {
        /// A process that has the listener.
        pid: u32,
        /// Its descriptor.
        number: i32,
        /// The connections.
        backlog: Vec<dvs_net::lending::Unaccepted>,
    },
    /// The sender has taken back the ports of its transfer with this number. Answer: `Backlogs`.
    ReturnQueues(u64),
    /// The sender wants to place the process with this pid on trial. Answer: `Done`; `ENOSYS` without a balancer.
    BeginTrial(u32),
    /// May the descendants of this placed program be placed? Answer: `Done`; `EBUSY` while it could start again. Only
    /// containers with `--retry-lost` ask.
    MayPlaceDescendants(Placement),
    /// Signal the members of a process group that a drain has moved to this node. Answer: `Done`.
    SignalAdopted {
        /// The group.
        group: u32,
        /// The signal.
        signal: i32,
        /// Who sends it.
        sender: SignalSender,
    },
}

/// How a node answers a [`Request::Look`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manner {
    /// Of a ghost it says where the program is; else it shows the ghost.
    pub past_ghost: bool,
    /// Parent, group, session and terminal are those of the DC; else those that its kernel knows.
    pub mended: bool,
}

/// A program to be held ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    /// Number of the attempt.
    pub placement: Placement,
    /// Attempts below this one are over.
    pub lowest_open: Placement,
    /// The program; its list of descriptors is empty.
    pub spec: LaunchSpec,
    /// Its process group and session in the DC's pids. They change only by the program's own calls,
    /// which come back to the home node.
    pub group: u32,
    /// See `group`.
    pub session: u32,
    /// Its descriptors as they are carried.
    pub descriptors: Vec<CarriedDescriptor>,
    /// The numbers under which it reads and writes a jobserver that its node makes for it.
    pub jobserver: Option<[i32; 2]>,
}

/// A setting of a program that others may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Setting {
    /// A resource limit.
    Limit {
        /// `RLIMIT_*`.
        resource: u32,
        /// Soft limit.
        soft: u64,
        /// Hard limit.
        hard: u64,
    },
    /// Nice value.
    Nice(i32),
}

/// Who wants to change a setting of another process: ids in the container's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setter {
    /// Real and effective user.
    pub users: (u32, u32),
    /// Real group.
    pub group: u32,
    /// Has the capability that makes the ids irrelevant.
    pub capable: bool,
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// A nice value, or errno.
    Nice(Result<i32, i32>),
    /// The group that has the terminal, if that is another one.
    Foreground(Option<u32>),
    /// The program is held at its first instruction.
    Prepared,
    /// It cannot be executed; the errno of `execve`.
    Impossible(i32),
    /// It could not be prepared there; it may well run elsewhere.
    NotPrepared,
    /// Identity of a process.
    Identity(Result<Identity, i32>),
    /// 0 or errno.
    Done(i32),
    /// What `/proc` has, or errno.
    Seen(Result<Seen, i32>),
    /// The process is a ghost; its program runs on this node.
    Elsewhere(u16),
    /// The progress of a migration.
    Migration(MigrationStatus),
    /// The outcome of a [`Step`]. The value is 0 unless the step says otherwise.
    Restore(Result<u64, dvs_checkpoint::Error>),
    /// Pids and process names.
    Roots(Vec<(u32, String)>),
    /// The measurements of one node.
    Sample(dvs_pm::balance::Sample),
    /// The connections that waited at each port, by the asking node's cookie.
    Backlogs(Vec<(u64, Vec<dvs_net::lending::Unaccepted>)>),
}

/// Where a process stands, in the DC's pids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Parent.
    pub parent: u32,
    /// Process group.
    pub group: u32,
    /// Session.
    pub session: u32,
    /// Real and saved user id: who may signal it.
    pub users: (u32, u32),
}

/// Told to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// To the node that holds a program: let it run.
    Release(Placement),
    /// End it, held or running.
    Abort(Placement),
    /// Its end is known.
    Acknowledge(Placement),
    /// A ghost took this signal.
    Signal {
        /// The ghost's placement.
        placement: Placement,
        /// The signal.
        signal: i32,
        /// Its sender.
        sender: SignalSender,
        /// Sent by a terminal: for the program's whole process group there.
        terminal: bool,
        /// For `SIGSTOP` and `SIGCONT`: the number of this order to the program.
        order: u32,
        /// Answer with [`Note::Delivered`] when the program has it.
        confirm: bool,
        /// It has passed the ghost by, and its sender waits.
        direct: bool,
    },
    /// A stop signal of terminals is pending at the ghost: would the program stop by default?
    /// Answered by [`Note::StopAnswer`].
    StopAsked {
        /// The ghost's placement.
        placement: Placement,
        /// The signal.
        signal: i32,
        /// Its sender.
        sender: SignalSender,
        /// The number of the order that a stop is.
        order: u32,
        /// False in an orphaned group: there the signal does nothing by default.
        stops: bool,
        /// It is from its terminal, and for the whole foreground.
        from_keyboard: bool,
    },
    /// A signal goes to the ghost's process group at home: for the program's children that are in the
    /// group.
    GroupSignal {
        /// The ghost's placement.
        placement: Placement,
        /// The signal.
        signal: i32,
        /// Its sender.
        sender: SignalSender,
        /// For the program itself, too: all of the group gets it at once. The [`Note::Signal`] that
        /// follows when the ghost has taken it is then no second one.
        whole: bool,
    },
    /// To the home node: still wanted?
    Query(Placement),
    /// The program ended.
    Ended {
        /// Which.
        placement: Placement,
        /// Wait status.
        status: i32,
        /// What it and its children used.
        usage: Usage,
        /// It has left somebody in its process group; [`Note::Emptied`] follows some time.
        left: bool,
    },
    /// Nobody is left in the process group of a program that has ended.
    Emptied(Placement),
    /// The program runs in the background of its terminal, and is to be stopped if it is reading that.
    InBackground(Placement),
    /// The program stopped.
    Stopped {
        /// Which.
        placement: Placement,
        /// By what.
        signal: i32,
        /// The last order that it had carried out before.
        order: u32,
    },
    /// The program goes on.
    Continued {
        /// Which.
        placement: Placement,
        /// The last order that it had carried out before.
        order: u32,
    },
    /// The program has the signal (or is gone).
    Delivered {
        /// Which.
        placement: Placement,
        /// The signal.
        signal: i32,
        /// As in [`Note::Signal`].
        direct: bool,
    },
    /// A program of the sending node shares something.
    Shares(Thing),
    /// All of that is gone, as far as it [can end](Thing::can_end).
    SharesNoMore,
    /// The same, except for each [`Thing::OwnMemory`].
    SharesOnlyOwn,
    /// Answer to [`Note::StopAsked`]: the program was stopped (true), or has got the signal.
    StopAnswer {
        /// Which.
        placement: Placement,
        /// Stopped.
        stop: bool,
    },
    /// The source gives up the transfer with this number.
    AbortTransfer(u64),
    /// These pids belong to the sending node from now on, or with `ended` no longer.
    Relocated {
        /// Descendants that migrated with their tree.
        pids: Vec<u32>,
        /// The processes have ended.
        ended: bool,
    },
    /// A System V segment has moved from the given node to the sending one.
    SegmentArrived(u16, Thing),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_checked() {
        let note =
            Note::Ended { placement: Placement(7), status: 9, usage: Usage::default(), left: true };
        let bytes = encode(&note).unwrap();
        assert_eq!(decode::<Note>(&bytes), Ok(note));
        assert_eq!(decode::<Note>(&bytes[..bytes.len() - 1]), Err(FrameError::Malformed));
        let mut longer = bytes.clone();
        longer.push(0);
        assert_eq!(decode::<Note>(&longer), Err(FrameError::Malformed));
        let mut other = bytes;
        other[0] = 99;
        assert_eq!(decode::<Note>(&other), Err(FrameError::Version(99)));
        assert_eq!(decode::<Note>(&[]), Err(FrameError::Malformed));
        let long = vec![0; MAX_FRAME + 1];
        assert_eq!(decode::<Note>(&long), Err(FrameError::TooLong(MAX_FRAME + 1)));
    }
}
