//! A program that a command or the daemon follows; the end of the first one is that of its container.

use super::{Follower, Home};
use crate::handle::Program;
use crate::takeover::{Lasting, exec};
use dvs_api::protocol::{Ended, EndedHow};
use dvs_linux::ProgramRef;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// A program that a user started.
pub struct Running {
    home: Arc<Home>,
    program: ProgramRef,
    follower: Follower,
    has_terminal: bool,
    /// Its other end, until the command leaves the program.
    terminal: Mutex<Option<OwnedFd>>,
    detached: AtomicBool,
}

impl Running {
    pub(crate) fn new(
        home: &Arc<Home>,
        program: ProgramRef,
        follower: Follower,
        terminal: Option<&OwnedFd>,
    ) -> Running {
        Running {
            home: Arc::clone(home),
            program,
            follower,
            has_terminal: terminal.is_some(),
            terminal: Mutex::new(
                terminal
                    .filter(|_| !matches!(follower, Follower::First))
                    .and_then(|it| it.try_clone().ok()),
            ),
            detached: false.into(),
        }
    }

    /// Whether its end is that of the container.
    fn is_first(&self) -> bool {
        matches!(self.follower, Follower::First)
    }

    /// Where its command is noted for the next daemon, and by which ticket.
    fn noted(&self) -> Option<(&Lasting, u64)> {
        let Follower::Command { ticket, .. } = self.follower else { return None };
        Some((self.home.lasting.as_deref()?, ticket))
    }

    /// Pid inside.
    pub fn pid(&self) -> u32 {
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
            self.home.host.container_ended(&self.home);
            statistics
        });
        Ended { how, statistics }
    }

    fn wait(&self) -> Ended {
        let ended = self.seen_to_end();
        if let Some((lasting, ticket)) = self.noted() {
            exec::forget(lasting, ticket, self.has_terminal);
        }
        if self.is_first() {
            self.home.clean_up();
            self.home.host.container_released(&self.home);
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

    fn detach(&self) {
        self.detached.store(!self.is_first(), Ordering::Relaxed);
        if let Some((lasting, ticket)) = self.noted() {
            exec::forget(lasting, ticket, false);
        }
        if let Some(terminal) = self.terminal.lock().unwrap_or_else(PoisonError::into_inner).take()
        {
            let kept = self.noted().map(|(lasting, ticket)| (Arc::clone(&lasting.keeping), ticket));
            exec::discard(terminal, kept);
        }
    }

    fn abandon(&self) {
        if self.program.ended().is_none() && !self.detached.load(Ordering::Relaxed) {
            self.end_now();
        }
    }
}
