//! Leads from a stand-in back to the real descriptor, for a program that migrates to its origin.

use crate::Carried;
use crate::Carrier;
use crate::classify::{FOREIGN_INODE, access, inode_number};
use crate::messages::{DescriptionId, ProgramKey, StreamId};
use dvs_sys::{descriptor, pipe, stat};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::channel;

/// Names a real descriptor that a program's origin keeps for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Original {
    /// An end of a pipe.
    Pipe(StreamId),
    /// A terminal.
    Terminal(StreamId),
    /// A Unix socket.
    Socket(StreamId),
    /// A regular file, or a pipe that is read on demand.
    Description(DescriptionId),
}

impl Original {
    /// What the origin keeps for a descriptor that it has exported.
    #[must_use]
    pub fn of(carried: &Carried) -> Option<Original> {
        match *carried {
            Carried::Output { stream, .. } | Carried::Input { stream, .. } => {
                stream.map(Original::Pipe)
            }
            Carried::Terminal { stream, .. } => Some(Original::Terminal(stream)),
            Carried::Socket { stream, .. } => Some(Original::Socket(stream)),
            Carried::Description { description, .. } | Carried::SharedPipe { description, .. } => {
                Some(Original::Description(description))
            }
            _ => None,
        }
    }
}

impl Carrier {
    /// Where a program runs: the original behind one of its descriptors, if that is a stand-in made for it.
    #[must_use]
    pub fn original_of(&self, program: ProgramKey, fd: &OwnedFd) -> Option<Original> {
        let engine = &self.engine;
        let Ok(found) = stat::fstat(fd) else {
            // Only the container may examine the tree, where the proxy files are.
            let pipe = inode_number(fd)
                .ok()
                .filter(|it| it & FOREIGN_INODE != 0)
                .and_then(|it| engine.shared_pipe(it));
            let pipe = pipe.filter(|it| it.home() == program.home).map(|it| it.description);
            return engine
                .locked(|state, _| state.away_description_of(program, fd))
                .or(pipe)
                .map(Original::Description);
        };
        match found.mode & libc::S_IFMT {
            libc::S_IFIFO => engine
                .locked(|state, _| state.away_stream_of(program, found.inode))
                .map(Original::Pipe),
            libc::S_IFCHR => {
                let terminal = engine.locked(|state, _| state.away_terminal(found.rdev));
                terminal
                    .filter(|(home, _)| *home == program.home)
                    .map(|(_, stream)| Original::Terminal(stream))
            }
            libc::S_IFSOCK => {
                let (sender, answer) = channel();
                engine
                    .sockets
                    .tell(move |relay| _ = sender.send(relay.stand_in_of(program, found.inode)));
                answer.recv().ok()?.map(Original::Socket)
            }
            _ => None,
        }
    }

    /// The origin and the original of a stand-in that has outlived its program: a terminal or a pipe.
    #[must_use]
    pub fn origin_of(&self, fd: &OwnedFd) -> Option<(u16, Original)> {
        let engine = &self.engine;
        let Ok(found) = stat::fstat(fd) else {
            let inode = inode_number(fd).ok().filter(|it| it & FOREIGN_INODE != 0)?;
            return engine
                .shared_pipe(inode)
                .map(|it| (it.home(), Original::Description(it.description)));
        };
        engine.locked(|state, _| match found.mode & libc::S_IFMT {
            libc::S_IFIFO => {
                state.away_stream_with(found.inode).map(|(home, it)| (home, Original::Pipe(it)))
            }
            libc::S_IFCHR => {
                state.away_terminal(found.rdev).map(|(home, it)| (home, Original::Terminal(it)))
            }
            _ => None,
        })
    }

    /// At the origin: a duplicate of the descriptor through which an original is relayed. For a terminal, a FIFO, or a
    /// pipe before Linux 6.5, that is another open file than the program's.
    #[must_use]
    pub fn duplicate(&self, original: Original) -> Option<OwnedFd> {
        let engine = &self.engine;
        match original {
            Original::Pipe(stream) | Original::Terminal(stream) => {
                engine.locked(|state, _| state.home_descriptor(stream)?.try_clone().ok())
            }
            Original::Socket(stream) => {
                let (sender, answer) = channel();
                engine.sockets.tell(move |relay| drop(sender.send(relay.real_of(stream))));
                answer.recv().ok()?
            }
            Original::Description(number) => engine.locked(|state, _| {
                state.home_file_of(number).or_else(|| state.home_pipe_of(number))
            }),
        }
    }

    /// The status flags of [`Carrier::duplicate`]. A regular file is not duplicated, because closing it can block.
    #[must_use]
    pub fn status_flags(&self, original: Original) -> Option<i32> {
        self.file_flags(original)
            .or_else(|| descriptor::status_flags(self.duplicate(original)?.as_fd()).ok())
    }

    fn file_flags(&self, original: Original) -> Option<i32> {
        let Original::Description(number) = original else { return None };
        self.engine.locked(|state, _| state.home_file_flags(number))
    }

    /// At the origin: a descriptor for an original, with the access mode in `flags`.
    ///
    /// `None` if the original is closed, or is a named FIFO.
    #[must_use]
    pub fn reclaim(&self, original: Original, flags: i32) -> Option<OwnedFd> {
        let is_relayed_as_is =
            matches!(original, Original::Socket(_)) || self.file_flags(original).is_some();
        let fd = self.duplicate(original)?;
        if is_relayed_as_is {
            return Some(fd);
        }
        // The relay may depend on its own description being non-blocking.
        let is_blocking = descriptor::status_flags(fd.as_fd()).ok()? & libc::O_NONBLOCK == 0;
        let reopened = || pipe::reopen(&fd, access(flags) | libc::O_NONBLOCK | libc::O_NOCTTY).ok();
        if is_blocking { Some(fd) } else { reopened() }
    }
}
