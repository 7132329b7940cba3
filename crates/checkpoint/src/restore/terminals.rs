//! Recreates pseudoterminals under their old numbers.

use super::malformed;
use crate::archive;
use crate::error::{Result, unsupported};
use crate::image::Image;
use crate::tracee::{DATA, Tracee, syscall};
use std::collections::HashMap;
use std::os::fd::OwnedFd;

#[derive(Default)]
pub(super) struct Terminals {
    /// The pid of each session leader that has a terminal, and its number.
    pub(super) leaders: Vec<(u32, u32)>,
    masters: HashMap<u32, OwnedFd>,
}

fn slave_path(number: u32) -> Vec<u8> {
    format!("/dev/pts/{number}").into_bytes()
}

impl Terminals {
    /// The master of a terminal, which the first call creates.
    pub(super) fn master(&mut self, tracee: &Tracee, number: u32) -> Result<&OwnedFd> {
        // The kernel chooses the lowest free number. The unwanted terminals are closed with the restore.
        while !self.masters.contains_key(&number) {
            let master = syscall!(
                tracee,
                SYS_open,
                tracee.put_string(b"/dev/ptmx")?,
                libc::O_RDWR | libc::O_NOCTTY
            )?;
            syscall!(tracee, SYS_ioctl, master, libc::TIOCSPTLCK, tracee.put(&[0])?)?;
            syscall!(tracee, SYS_ioctl, master, libc::TIOCGPTN, DATA)?;
            let found = tracee.words::<1>(DATA)?[0] as u32;
            self.masters.insert(found, tracee.take(master)?);
            if found > number {
                return unsupported(format!(
                    "its terminal /dev/pts/{number} is in use on the destination"
                ));
            }
        }
        Ok(&self.masters[&number])
    }

    /// Opens a slave in a tracee, and returns the descriptor's number.
    pub(super) fn open_slave(&mut self, tracee: &Tracee, number: u32, access: i32) -> Result<u64> {
        self.master(tracee, number)?;
        Ok(syscall!(
            tracee,
            SYS_open,
            tracee.put_string(&slave_path(number))?,
            access | libc::O_NOCTTY
        )?)
    }

    /// Gives a new session leader its terminal. Its children inherit that only if they are forked afterwards.
    pub(super) fn control(&mut self, leader: &Tracee, pid: u32) -> Result<()> {
        let Some(&(_, number)) = self.leaders.iter().find(|it| it.0 == pid) else { return Ok(()) };
        let slave = self.open_slave(leader, number, libc::O_RDWR)?;
        syscall!(leader, SYS_ioctl, slave, libc::TIOCSCTTY, 0)?;
        syscall!(leader, SYS_close, slave)?;
        Ok(())
    }

    /// Restores the state of each terminal, once the process groups exist. `tracees` are in the image's order.
    pub(super) fn finish(mut self, tracees: &[&mut Tracee], image: &Image) -> Result<()> {
        for terminal in image.terminals() {
            terminal.state.restore(self.master(tracees[0], terminal.number)?)?;
            if let Some((session, group)) = terminal.foreground {
                let leader =
                    &tracees[image.pids().position(|pid| pid == session).ok_or_else(malformed)?];
                let slave = self.open_slave(leader, terminal.number, libc::O_RDWR)?;
                syscall!(leader, SYS_ioctl, slave, libc::TIOCSPGRP, leader.put(&[group.into()])?)?;
                syscall!(leader, SYS_close, slave)?;
                // From setting the size.
                tracees
                    .iter()
                    .try_for_each(|it| it.take_signal(libc::SIGWINCH as u64).map(drop))?;
            }
            archive::set_attributes(
                tracees[0],
                &slave_path(terminal.number),
                &terminal.attributes,
                false,
            )?;
        }
        Ok(())
    }
}
