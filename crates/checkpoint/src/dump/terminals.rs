//! Pseudoterminals of which a process tree holds both sides.

use super::Member;
use super::survey::{Class, Open, Outsiders};
use crate::error::{Result, unsupported};
use crate::proc;
use crate::supplement::{ObjectAttributes, Pseudoterminal};
use crate::terminal::{self, TerminalState};
use crate::tracee::{DATA, Tracee, syscall};
use dvs_sys::task::TaskStat;

/// The major device number of the first 256 slaves.
const SLAVE_MAJOR: u32 = 136;

/// The number of a process's controlling terminal.
pub(super) fn controlling(process: u32) -> Option<u32> {
    let device = u64::from(TaskStat::read(process).ok()?.terminal);
    Some(libc::major(device).checked_sub(SLAVE_MAJOR)? * 256 + libc::minor(device))
}

/// Classifies the descriptors of each terminal that no other process has open.
pub(super) fn resolve(members: &[Member], opens: &mut [Open], outsiders: &Outsiders) {
    let mut numbers = Vec::new();
    for open in
        opens.iter_mut().filter(|it| it.class == Class::External && it.path.ends_with(b"/ptmx"))
    {
        if let Ok(number) = proc::number(&open.info, "tty-index:", 10)
            && outsiders.sharer(members[open.holders[0].0].process(), open).is_none()
            && outsiders.holders(format!("/dev/pts/{number}").as_bytes()).is_empty()
        {
            open.class = Class::Master(number as u32);
            numbers.push(number as u32);
        }
    }
    for open in opens.iter_mut().filter(|it| it.class == Class::External && !numbers.is_empty()) {
        let number = match open.path.strip_prefix(b"/dev/pts/") {
            Some(digits) => str::from_utf8(digits).ok().and_then(|it| it.parse().ok()),
            None if open.path == b"/dev/tty" => controlling(members[open.holders[0].0].process()),
            None => None,
        };
        if let Some(number) = number.filter(|it| numbers.contains(it)) {
            open.class = Class::Slave(number);
        }
    }
}

/// Checks that a restore can give every frozen process its controlling terminal again.
pub(super) fn check(members: &[Member], opens: &[Open]) -> Result<()> {
    let has = |class| opens.iter().any(|open| open.class == class);
    for open in opens {
        if let Class::Master(number) = open.class {
            terminal::check(&open.fd, has(Class::Slave(number)))?;
        }
    }
    for member in members {
        let (own, session) = (controlling(member.process()), member.status.ns_session[0]);
        let is_inside = own.is_some_and(|number| has(Class::Master(number)));
        let is_restorable = if session == members[0].status.ns_session[0] {
            !is_inside
        } else {
            own == controlling(session) && own.is_some() == is_inside
        };
        if !is_restorable {
            return unsupported(format!(
                "process {} has a controlling terminal whose master or session leader is not in the tree",
                member.pid()
            ));
        }
    }
    Ok(())
}

/// Describes the terminal of a master. `groups` are the process groups of the tree.
pub(super) fn dump(
    tracee: &Tracee,
    master: &Open,
    number: u32,
    groups: &[u32],
) -> Result<Pseudoterminal> {
    let ask = |request: libc::Ioctl| -> Result<u32> {
        let answered =
            syscall!(tracee, SYS_ioctl, master.number(), request, tracee.put(&[0])?).is_ok();
        Ok(if answered { tracee.words::<1>(DATA)?[0] as u32 } else { 0 })
    };
    if ask(libc::TIOCGPKT)? != 0 || ask(libc::TIOCGPTLCK)? != 0 || ask(libc::TIOCGETD)? != 0 {
        return master
            .refuse("a terminal that is locked, in packet mode or has another line discipline");
    }
    let (session, group) = (ask(libc::TIOCGSID)?, ask(libc::TIOCGPGRP)?);
    if session != 0 && !groups.contains(&group) {
        return crate::error::busy(
            "the foreground process group of one of its terminals has ended",
        );
    }
    syscall!(tracee, SYS_stat, tracee.put_string(format!("/dev/pts/{number}").as_bytes())?, DATA)?;
    Ok(Pseudoterminal {
        number,
        attributes: ObjectAttributes::of(&tracee.words(DATA)?),
        foreground: (session != 0).then_some((session, group)),
        state: TerminalState::dump(&master.fd)?,
    })
}
