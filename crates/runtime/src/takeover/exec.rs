//! Programs of `dvs exec` in a container that outlives its daemon: how their commands find them again.
//!
//! A command gives its program a ticket, and shows it to the next daemon when this one has died. So that the
//! program runs once, however often it is asked for, it is held at its exec until its ticket is noted in the
//! journal; the launcher ends what was never let go when its daemon is gone. So a program that the launcher or
//! the journal does not know has never run.
//!
//! If the command has ended while there was no daemon, the next one ends the program, as this one would have.

use super::{Keeping, Lasting, PROGRAM, TERMINAL};
use crate::handle::Program;
use crate::home::Home;
use dvs_container::launch::LaunchId;
use dvs_journal::Journal;
use dvs_journal::store::Key;
use dvs_linux::ProgramRef;
use dvs_sys::task::TaskStat;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often it is looked whether the commands still live that have not come again.
const LOOK: Duration = Duration::from_millis(500);

/// A program as the launcher knows it: number, pid inside, pid outside.
pub(super) type Known = (LaunchId, u32, u32);

/// The process of a command: its pid and when it started, since others get the pid after it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) pid: u32,
    started: u64,
}

impl Command {
    fn new(pid: u32) -> Command {
        Command { pid, started: TaskStat::read(pid).map_or(0, |stat| stat.started) }
    }

    fn lives(self) -> bool {
        TaskStat::read(self.pid).is_ok_and(|stat| stat.started == self.started && !stat.exiting)
    }
}

/// A program whose command has not come again yet.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) program: ProgramRef,
    pub(crate) command: Command,
    pub(crate) terminal: Option<OwnedFd>,
}

/// Those programs, by ticket.
#[derive(Debug, Default)]
pub(crate) struct Followed(Mutex<BTreeMap<u64, Waiting>>);

impl Followed {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Waiting>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The ticket of one whose command has ended.
    fn abandoned(&self) -> Option<u64> {
        self.lock().iter().find(|(_, it)| !it.command.lives()).map(|(ticket, _)| *ticket)
    }
}

/// Writes down whose program this is: that of the command with this pid. It must not run yet.
pub(crate) fn note(
    lasting: &Lasting,
    (ticket, command): (u64, u32),
    program: &ProgramRef,
    terminal: Option<&OwnedFd>,
) {
    let known = (program.id.0, program.pid, program.host_pid);
    lasting.journal.put(Key::new(PROGRAM, ticket), &(known, Command::new(command)));
    // Its command may not get it from this daemon any more.
    if let Some(terminal) = terminal {
        lasting.keeping.keep(TERMINAL, ticket, &[terminal.as_fd()]);
    }
}

/// Its command knows how it ended, or there is none any more.
pub(crate) fn forget(lasting: &Lasting, ticket: u64, terminal: bool) {
    if terminal {
        lasting.keeping.release(TERMINAL, ticket);
    }
    lasting.journal.remove(Key::new(PROGRAM, ticket));
}

/// Drops what is written to the terminal of a program that its command has left, until nobody has that open: closing
/// it would hang the program up, and a full one stop it. `kept`: where it is kept for the next daemon, and its ticket.
pub(crate) fn discard(terminal: OwnedFd, kept: Option<(Arc<Keeping>, u64)>) {
    let spawned = std::thread::Builder::new().name("discard".into()).spawn(move || {
        let (mut terminal, mut buffer) = (File::from(terminal), [0; 4096]);
        while dvs_sys::poll::one(&terminal, libc::POLLIN, None).is_ok() {
            match terminal.read(&mut buffer).map_err(|error| error.kind()) {
                Ok(1..) | Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                _ => break,
            }
        }
        if let Some((keeping, ticket)) = kept {
            keeping.release(TERMINAL, ticket);
        }
    });
    if let Err(error) = spawned {
        log::error!("no thread for the terminal of a program that was left: {error}");
    }
}

/// What a daemon that died had noted, by ticket.
pub(super) fn noted(journal: &Journal) -> Vec<(u64, Known, Command)> {
    let notes = journal.take::<((u64, u32, u32), Command)>(PROGRAM).into_iter();
    let known = |(id, pid, host)| (LaunchId(id), pid, host);
    notes.map(|(key, (program, command))| (key.first, known(program), command)).collect()
}

/// Ends the programs whose commands have ended while there was no daemon, until all others have come again.
pub(super) fn look_after(home: &Arc<Home>) {
    let Some(lasting) = home.lasting().cloned() else { return };
    if lasting.followed.lock().is_empty() {
        return;
    }
    let home = Arc::downgrade(home);
    let spawned = std::thread::Builder::new().name("followed".into()).spawn(move || {
        while !lasting.followed.lock().is_empty() {
            while let Some(ticket) = lasting.followed.abandoned() {
                let Some(home) = home.upgrade() else { return };
                // It may have been there after all, in its last moments.
                if let Some((program, _)) = home.claim(ticket) {
                    program.abandon();
                    program.wait();
                }
            }
            std::thread::sleep(LOOK);
        }
    });
    if let Err(error) = spawned {
        log::error!("no thread to look after programs: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_told_from_who_gets_its_pid() {
        let command = Command::new(std::process::id());
        assert!(command.lives());
        assert!(!Command { started: command.started + 1, ..command }.lives());
        assert!(!Command::new(0).lives());
    }
}
