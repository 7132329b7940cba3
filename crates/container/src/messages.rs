//! Messages between a daemon and the processes that make a container for it.

use crate::launch::Bytes;
use crate::spec::{ClockOffsets, ContainerSpec};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// Version of what keepers and launchers say to a successor of their daemon, which may be of another
/// version of DVS, and of what it finds in the journal.
pub const VERSION: u16 = 5;

/// Daemon to keeper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToKeeper {
    /// Instead of `Prepare`, and again and again: fork a process that is a keeper at the socket that comes
    /// with this. Answer: `Forked`.
    Fork,
    /// Prepare the container; the first message, exactly once. Answer: `Prepared` or `Failed`.
    Prepare(Box<ContainerSpec>),
    /// End it. The end of the connection means the same.
    End,
    /// Stop (or let go on) everything in the container by its freezer. Answer: `Frozen`.
    Freeze(bool),
    /// Keep the descriptors that come with this for a successor of the daemon, in place of those that are
    /// kept under the same kind and number. No answer.
    Keep {
        /// What they are is the daemon's matter.
        kind: u32,
        /// Which of that kind.
        number: u64,
    },
    /// Keep them no longer. No answer.
    Release {
        /// See `Keep`.
        kind: u32,
        /// See `Keep`.
        number: u64,
    },
    /// From now on the daemon may have files of the container's own tree open. No answer.
    ///
    /// If it is killed then, it cannot end: the kernel tells the tree's server that they are closed and
    /// waits for the answer, but the server was the daemon. Its connections stay open, too. So the keeper
    /// looks now and then whether the daemon is on its way out, and cuts the tree off.
    HoldsFiles,
    /// From now on the end of the connection does not end the container: a successor of the daemon is
    /// waited for. Answer: `Outlives`.
    Outlive {
        /// Where: a socket to be made, in a folder that is open to the daemon's user alone.
        socket: PathBuf,
        /// How long, in milliseconds; then the container ends.
        patience: u32,
    },
    /// Pid 1 is going to execute something. No answer.
    InitRole(crate::InitRole),
}

/// Keeper to daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromKeeper {
    /// The answer to `Fork`: the pid of the new keeper, or errno.
    Forked(Result<u32, i32>),
    /// Everything is there but what [`Finish`] does. With it: the seccomp listener, the launcher's
    /// socket, the pidfd of pid 1, the multiplexer of its terminals, its mount namespace, the handles of a DC's network,
    /// and, with a FUSE root, its `/dev/fuse`, which nobody has asked anything yet, and that root.
    Prepared {
        /// Pid of pid 1 outside.
        init: u32,
        /// Pid of the launcher.
        launcher: u32,
        /// What could not be set up, and what that means.
        warnings: Vec<String>,
        /// Cgroup folders of the container.
        cgroups: Vec<String>,
    },
    /// The container could not be built; nothing is left of it.
    Failed {
        /// What was tried.
        step: String,
        /// errno, 0 if none.
        errno: i32,
    },
    /// The answer to `Freeze`: errno, or 0.
    Frozen(i32),
    /// The answer to `Outlive`: errno, or 0.
    Outlives(i32),
    /// To a successor: the container. With it: the seccomp listener, the launcher's socket, the pidfd of
    /// pid 1, the multiplexer of its terminals. All that is kept follows, each by one `Kept`.
    Handover {
        /// [`VERSION`] of the keeper.
        version: u16,
        /// What it was prepared as.
        spec: Box<ContainerSpec>,
        /// Pid of pid 1 outside.
        init: u32,
        /// Pid of the launcher.
        launcher: u32,
        /// Cgroup folders of the container.
        cgroups: Vec<String>,
    },
    /// Descriptors that the predecessor had kept.
    Kept {
        /// See `Keep`.
        kind: u32,
        /// See `Keep`.
        number: u64,
    },
    /// Nothing more is kept.
    AllKept,
    /// All processes and cgroups of the container are gone (or could not be removed: what is left).
    Ended {
        /// What is left, one sentence each.
        left: Vec<String>,
    },
}

/// Daemon to launcher, before all its requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToPrepared {
    /// Open these files of the root, which somebody serves now, so that the kernel has them when they are
    /// needed. No answer; given up when the next message comes.
    Look {
        /// Absolute paths.
        paths: Vec<Bytes>,
    },
    /// Become a container; exactly once, as the last of these.
    Finish(Finish),
    /// Apply these when the container is finished. No answer.
    Options(crate::options::SandboxOptions),
    /// Attach the detached mount that comes with this at a directory when the container is finished. No answer.
    HostMount(Bytes),
    /// Keep pid 1 for a launch with that pid. No answer.
    ReserveInit,
}

/// What makes the prepared parts a container. A FUSE root is served from here on at the latest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finish {
    /// Host name inside.
    pub hostname: String,
    /// What the clocks are ahead of the host's.
    pub clocks: ClockOffsets,
    /// Pid of the first program.
    pub first_pid: Option<u32>,
    /// `/dev/shm` is that of a FUSE root, which other nodes see; else it is in memory.
    pub shares_memory: bool,
    /// Made in this order.
    pub binds: Vec<Bind>,
}

/// A folder or file of the root that is shown at another place of it, too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bind {
    /// Its absolute path, before any such mount is made.
    pub source: Bytes,
    /// The other place, which exists.
    pub target: Bytes,
    /// Nothing may be changed there.
    pub read_only: bool,
}

/// Launcher to daemon: the answer to [`Finish`]. When it is done, with the socket that listens at
/// `/dev/dvk`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Finished {
    /// Programs can be started. What could not be set up, and what that means.
    Done(Vec<String>),
    /// It did not work; the launcher ends, and the keeper everything else.
    Failed {
        /// What was tried.
        step: String,
        /// errno, 0 if none.
        errno: i32,
    },
}
