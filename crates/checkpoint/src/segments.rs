//! System V shared memory. A segment is recreated with its key and id, and attached at its old addresses.

use crate::content::Source;
use crate::error::{Result, busy, failed, unsupported};
use crate::extension::{Instruction, Storage};
use crate::proc::Area;
use crate::tracee::{Tracee, syscall};
use crate::{Sandbox, Sink};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The flag in a segment's mode that says that it goes with its last attachment.
const SHM_DEST: u32 = 0o1000;
const SHM_EXEC: i32 = 0o100_000;

/// A row of `/proc/sysvipc/shm`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// `IPC_PRIVATE` if it has none, or is marked for removal.
    pub key: i32,
    /// The id.
    pub id: u32,
    mode: u32,
    pub(crate) size: u64,
    attachments: usize,
    owner: [u32; 2],
}

/// One mapping of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attachment {
    segment: Segment,
    address: u64,
    protection: u8,
}

impl Segment {
    /// Parses a row.
    #[must_use]
    pub fn parse(row: &str) -> Option<Segment> {
        let [key, id, mode, size, _, _, attachments, user, group, ..] =
            Vec::from_iter(row.split_whitespace())[..]
        else {
            return None;
        };
        Some(Segment {
            key: key.parse().ok()?,
            id: id.parse().ok()?,
            mode: u32::from_str_radix(mode, 8).ok()?,
            size: size.parse().ok()?,
            attachments: attachments.parse().ok()?,
            owner: [user.parse().ok()?, group.parse().ok()?],
        })
    }

    /// Attaches it to a tracee while `work` runs, which gets the address.
    fn attached(&self, tracee: &Tracee, work: impl FnOnce(u64) -> Result<()>) -> Result<()> {
        let address =
            tracee.as_user(self.owner, || syscall!(tracee, SYS_shmat, self.id, 0, 0))??;
        let result = work(address);
        syscall!(tracee, SYS_shmdt, address)?;
        result
    }

    pub(crate) fn send(&self, helper: &Tracee, sink: &dyn Sink) -> Result<()> {
        if self.mode & 0o600 != 0o600 {
            return unsupported(format!(
                "System V segment {} cannot be written by its owner",
                self.id
            ));
        }
        Instruction::CreateSegment(*self).send(sink)?;
        // The bytes between its size and the end of the last page can be used too.
        let (range, to) = (0..self.size.next_multiple_of(4096), Storage::Segment(*self));
        self.attached(helper, |address| {
            Source::SharedMemory(address).send(helper, range, &to, sink)
        })
    }

    pub(crate) fn create(&self, sandbox: &dyn Sandbox, tracee: &Tracee) -> Result<()> {
        let flags = libc::IPC_CREAT | libc::IPC_EXCL | (self.mode & 0o777).cast_signed();
        sandbox.choose_segment_id(self.id)?;
        match tracee
            .as_user(self.owner, || syscall!(tracee, SYS_shmget, self.key, self.size, flags))?
        {
            Ok(id) if id == u64::from(self.id) => return Ok(()),
            Ok(id) => Segment { id: id as u32, ..*self }.remove(tracee)?,
            Err(error) if error.errno == libc::EEXIST => {}
            Err(error) => return Err(error.into()),
        }
        unsupported(format!(
            "the key or id of its System V segment {} is in use on the destination",
            self.id
        ))
    }

    pub(crate) fn write(&self, tracee: &Tracee, pieces: &[(u64, ByteBuf)]) -> Result<()> {
        self.attached(tracee, |address| {
            pieces
                .iter()
                .try_for_each(|(offset, bytes)| tracee.write(address.wrapping_add(*offset), bytes))
        })
    }

    pub(crate) fn remove(&self, tracee: &Tracee) -> Result<()> {
        tracee
            .as_user(self.owner, || syscall!(tracee, SYS_shmctl, self.id, libc::IPC_RMID, 0))??;
        Ok(())
    }
}

/// The segments that these mappings belong to. With `exclusive`, refuses one that has other attachments too.
pub(crate) fn of_areas(
    sandbox: &dyn Sandbox,
    areas: &[&Area],
    exclusive: bool,
) -> Result<Vec<Segment>> {
    let mut segments = if areas.is_empty() { Vec::new() } else { sandbox.segments()? };
    let count =
        |segment: &Segment| areas.iter().filter(|it| it.inode == u64::from(segment.id)).count();
    segments.retain(|it| count(it) > 0);
    if exclusive && let Some(shared) = segments.iter().find(|it| it.attachments > count(it)) {
        // A descendant that is just starting or ending counts too.
        return busy(format!(
            "it shares System V segment {} with another process; move their common ancestor with --tree",
            shared.id
        ));
    }
    Ok(segments)
}

impl Attachment {
    pub(crate) fn of(area: &Area, segments: &[Segment]) -> Result<Attachment> {
        let segment = segments.iter().find(|it| u64::from(it.id) == area.inode);
        let segment =
            *segment.ok_or_else(|| failed("one of its System V segments is not listed"))?;
        if area.offset != 0
            || area.range.end - area.range.start != segment.size.next_multiple_of(4096)
        {
            return unsupported(format!(
                "it has unmapped or protected a part of System V segment {}",
                segment.id
            ));
        }
        Ok(Attachment { segment, address: area.range.start, protection: area.protection })
    }

    /// The key of its segment.
    pub(crate) fn key(&self) -> i32 {
        self.segment.key
    }

    pub(crate) fn restore(&self, tracee: &Tracee) -> Result<()> {
        let (Segment { id, owner, mode, .. }, protection) =
            (self.segment, i32::from(self.protection));
        let mut flags = if protection & libc::PROT_WRITE == 0 { libc::SHM_RDONLY } else { 0 };
        flags |= if protection & libc::PROT_EXEC == 0 { 0 } else { SHM_EXEC };
        tracee.as_user(owner, || syscall!(tracee, SYS_shmat, id, self.address, flags))??;
        syscall!(tracee, SYS_mprotect, self.address, self.segment.size, protection)?;
        // Linux lets further processes attach it even then.
        if mode & SHM_DEST == 0 { Ok(()) } else { self.segment.remove(tracee) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_parsed_and_a_heading_is_not() {
        let segment = Segment::parse(
            "   -5  32769  1640  56  8194  8200  6  101  104  101  104 0 0 0 4096 0",
        );
        let wanted = Segment {
            key: -5,
            id: 32769,
            mode: 0o1640,
            size: 56,
            attachments: 6,
            owner: [101, 104],
        };
        assert_eq!(segment, Some(wanted));
        assert_eq!(Segment::parse("key shmid perms size cpid lpid nattch uid gid"), None);
        assert_eq!(Segment::parse("1 2 600"), None);
    }
}
