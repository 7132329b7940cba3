//! Reads `O_NONBLOCK` of an open file that a moved process shares with processes at its origin.

use super::messages::Exported;
use crate::Personality;
use dvs_carry::{CarriedDescriptor, Original};
use dvs_checkpoint::External;
use dvs_sys::{descriptor, pipe, process, task};
use std::io::IsTerminal;
use std::os::fd::{AsFd, OwnedFd};

/// The inode and the flags of a descriptor.
pub(super) fn read((process, number): (u32, i32)) -> Option<(u64, i32)> {
    let info = task::text(process, &format!("fdinfo/{number}")).ok()?;
    let info = String::from_utf8_lossy(&info);
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    Some((field("ino:")?.parse().ok()?, i32::from_str_radix(field("flags:")?, 8).ok()?))
}

/// What keeps a file open at the origin for as long as the moved process has a stand-in for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Relay {
    Carrier(Original),
    Listener((u16, u64)),
}

impl Relay {
    /// `carried` are the descriptors of a departure.
    pub(super) fn of(file: &Exported, carried: &[CarriedDescriptor]) -> Option<Relay> {
        match file {
            Exported::Carried(number) => {
                Original::of(&carried.iter().find(|it| it.number == *number)?.what)
                    .map(Relay::Carrier)
            }
            Exported::Original(original, _) => Some(Relay::Carrier(*original)),
            Exported::Listener(passed) => Some(Relay::Listener(passed.origin())),
            _ => None,
        }
    }

    fn duplicate(self, personality: &Personality) -> Option<OwnedFd> {
        match self {
            Relay::Carrier(original) => personality.carrier().ok()?.duplicate(original),
            Relay::Listener(origin) => personality.lending().ok()?.duplicate(origin),
        }
    }

    fn flags(self, personality: &Personality) -> Option<i32> {
        match self {
            Relay::Carrier(original) => personality.carrier().ok()?.status_flags(original),
            Relay::Listener(_) => {
                descriptor::status_flags(self.duplicate(personality)?.as_fd()).ok()
            }
        }
    }
}

/// An open file that is shared between two nodes, as one of them sees it.
pub(super) struct SharedFile {
    /// The processes that had it at the move, by their pids outside, and their numbers for it.
    holders: Vec<(u32, i32)>,
    inode: u64,
    /// At the move.
    flags: i32,
    /// At the origin, this shows the flags also after the holders have closed the file.
    relay: Option<Relay>,
    /// The open file, if the relay has opened the pipe or terminal anew.
    copy: Option<OwnedFd>,
}

impl SharedFile {
    pub(super) fn of(holders: Vec<(u32, i32)>) -> Option<SharedFile> {
        let (inode, flags) = holders.iter().copied().find_map(read)?;
        Some(SharedFile { holders, inode, flags, relay: None, copy: None })
    }

    /// For a file of a frozen process that is about to leave. [`SharedFile::relayed_by`] must follow its export.
    pub(super) fn at_origin(file: &External, holders: &[(u32, i32)]) -> Option<SharedFile> {
        let shared = SharedFile::of(holders.to_vec())?;
        let may_be_reopened = file.path.starts_with(b"pipe:")
            || file.path.starts_with(b"/dev/") && file.fd.is_terminal();
        let copy = may_be_reopened.then(|| file.fd.try_clone().ok()).flatten();
        // A holder may have changed the flag since the image was taken.
        Some(SharedFile { flags: file.flags, copy, ..shared })
    }

    pub(super) fn relayed_by(
        mut self,
        personality: &Personality,
        relay: Option<Relay>,
    ) -> SharedFile {
        let is_reopened = |copy: &OwnedFd| {
            let relayed = relay.and_then(|it| it.duplicate(personality));
            relayed.is_some_and(|it| pipe::same_description(it, copy) != Ok(true))
        };
        (self.relay, self.copy) = (relay, self.copy.take().filter(is_reopened));
        self
    }

    /// Whether a descriptor with this inode and these flags can be this file.
    pub(super) fn is(&self, (inode, flags): (u64, i32)) -> bool {
        inode == self.inode && (flags ^ self.flags) & libc::O_ACCMODE == 0
    }

    pub(super) fn has_relay(&self, relay: Relay) -> bool {
        self.relay == Some(relay)
    }

    /// A holder that still has it open, and its flags.
    fn holder(&self) -> Option<((u32, i32), i32)> {
        let flags = |holder| read(holder).filter(|it| self.is(*it)).map(|it| (holder, it.1));
        self.holders.iter().copied().find_map(flags)
    }

    /// Whether the flag differs from that at the move. Closes the copy once the relay has ended.
    pub(super) fn has_changed(&mut self, personality: &Personality) -> bool {
        let relayed = self.relay.and_then(|it| it.flags(personality));
        if relayed.is_none() {
            (self.relay, self.copy) = (None, None);
        }
        let copied = self.copy.as_ref().and_then(|it| descriptor::status_flags(it.as_fd()).ok());
        let flags = copied.or(relayed).or_else(|| self.holder().map(|it| it.1));
        flags.is_some_and(|it| (it ^ self.flags) & libc::O_NONBLOCK != 0)
    }

    /// A descriptor for a process that returns with `flags`. It has the flag of the side that changed it.
    pub(super) fn rejoin(&self, personality: &Personality, flags: i32) -> Option<OwnedFd> {
        let fd = match (&self.copy, self.relay) {
            (Some(copy), _) => copy.try_clone().ok()?,
            (None, Some(relay)) => relay.duplicate(personality)?,
            (None, None) => self.duplicate_from_holder()?,
        };
        if (flags ^ self.flags) & libc::O_NONBLOCK != 0 {
            descriptor::set_nonblocking(fd.as_fd(), flags & libc::O_NONBLOCK != 0).ok()?;
        }
        Some(fd)
    }

    fn duplicate_from_holder(&self) -> Option<OwnedFd> {
        let ((holder, number), _) = self.holder()?;
        let fd = task::duplicate_descriptor(&process::pidfd_open(holder).ok()?, number).ok()?;
        // The holder may have reused the number just now.
        let flags = descriptor::status_flags(fd.as_fd()).ok()?;
        self.is((dvs_carry::inode_number(&fd).ok()?, flags)).then_some(fd)
    }
}
