//! A program that a command or the daemon follows; the end of the first one is that of its container.

use super::{Follower, Home};
use crate::dc::followed;
use crate::host::Program;
use crate::protocol::{Ended, EndedHow};
use dvs_linux::ProgramRef;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A program that a user started.
pub(crate) struct Running {
    home: Arc<Home>,
    program: ProgramRef,
    follower: Follower,
    has_terminal: bool,
}

impl Running {
    pub(super) fn new(
        home: &Arc<Home>,
        program: ProgramRef,
        follower: Follower,
        terminal: Option<&OwnedFd>,
    ) -> Running {
        Running { home: Arc::clone(home), program, follower, has_terminal: terminal.is_some() }
    }

    /// Whether its end is that of the container.
    fn is_first(&self) -> bool {
        matches!(self.follower, Follower::First)
    }

    /// Pid inside.
    pub(crate) fn pid(&self) -> u32 {
        self.program.pid
    }
}

impl Program for Running {
    fn signal(&self, signal: i32, group: bool) {
        let sent = self.home.part.personality.signal_program(&self.program, signal, group);
        log::debug!("signal {signal} to {}: {sent:?}", self.program.pid);
    }

    fn outcome(&self) -> EndedHow {
        EndedHow::of_status(self.program.wait().status)
    }

    fn seen_to_end(&self) -> Ended {
        let ended = self.program.wait();
        let how = EndedHow::of_status(ended.status);
        let statistics = self.is_first().then(|| {
            let statistics = self.home.end_programs();
            self.home.host.leaves(&self.home);
            statistics
        });
        Ended { how, statistics }
    }

    fn wait(&self) -> Ended {
        let ended = self.seen_to_end();
        if let (Follower::Command { ticket, .. }, Some(lasting)) =
            (self.follower, &self.home.lasting)
        {
            followed::forget(lasting, ticket, self.has_terminal);
        }
        if self.is_first() {
            self.home.clean_up();
            self.home.host.has_left(&self.home);
            if let Some(warm) = self.home.host.warm() {
                warm.hurry();
            }
        }
        ended
    }

    fn end_now(&self) {
        if self.is_first() {
            self.home.end();
        } else {
            self.signal(libc::SIGKILL, true);
        }
    }

    fn abandon(&self) {
        if self.program.ended().is_none() {
            self.end_now();
        }
    }
}
