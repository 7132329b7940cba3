//! Decides whether a write appends, and keeps an append whole where the kernel splits it.

use super::files::has;
use super::serve::Session;
use crate::write_call::{Transfer, WriteCall};
use dvs_fs::messages::{InodeId, MAX_IO};
use dvs_sys::fuse::Header;
use dvs_sys::task;

/// The smallest page of any kernel.
const PAGE: u64 = 4096;

/// Where a write goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// To the request's offset.
    Offset,
    /// To the end, because of `O_APPEND`.
    End,
    /// To the end, because of `RWF_APPEND`. The file's offset follows unless the call names an offset.
    EndOnce { has_offset: bool },
}

/// The part of an append that the server has already and that the kernel has yet to send.
#[derive(Debug, Clone)]
pub(super) struct Remainder {
    thread: u32,
    offset: u64,
    bytes: Vec<u8>,
}

impl Session {
    /// Where a write by a system call goes. `flags`: those of its open file.
    ///
    /// # Errors
    /// `EOPNOTSUPP`: the caller may have asked for something that cannot be identified or done.
    pub(super) fn target(
        &self,
        h: &Header,
        flags: u32,
        (offset, length): (u64, usize),
    ) -> Result<Target, i32> {
        let (appends, is_direct) = (has(flags, libc::O_APPEND), has(flags, libc::O_DIRECT));
        let as_opened = if appends { Target::End } else { Target::Offset };
        if !appends && dvs_sys::appending::is_appending(h.pid) {
            return Ok(Target::EndOnce { has_offset: true });
        }
        let announced = &self.client.announced;
        let is_announced = announced.contains(h.pid);
        // The kernel gives an append the offset of the end that it knows.
        let may_have_flags = is_announced
            || announced.includes_all()
                && (appends
                    || self.node(h.node, |node| node.attached || node.tail.may_be_end(offset))?);
        let is_cached = self.unopened.is_some() || self.writes_through_pages(flags);
        if !(may_have_flags || appends && is_direct && is_cached) {
            return Ok(as_opened);
        }
        let call = self.hooks.write_call(h.pid);
        if !matches!(call, Some(WriteCall::Write(Transfer { appends: Some(_), .. }, _))) {
            announced.remove(h.pid);
        }
        let Some(call) = call else {
            return if is_announced { Err(libc::EOPNOTSUPP) } else { Ok(as_opened) };
        };
        let target = requested_target(&call, appends, is_direct)?;
        // The kernel sends the pieces of such a write all at once, so they would be appended in any order.
        let is_parallel = is_direct && (is_cached || matches!(call, WriteCall::Batch(_)));
        let is_split = call.transfers().iter().any(|it| it.length() > length as u64);
        match target {
            Target::Offset => Ok(target),
            _ if !(is_parallel && is_split) => Ok(target),
            _ if self.alone => Ok(Target::Offset),
            _ => Err(libc::EOPNOTSUPP),
        }
    }

    /// All bytes of an append that starts with `piece`, if the kernel has split it. It does so at the end of a page that
    /// it has not read, and another node could append in between.
    ///
    /// # Errors
    /// `EOPNOTSUPP`: the piece is one of a batch.
    pub(super) fn whole_append(
        &self,
        h: &Header,
        inode: InodeId,
        (offset, piece): (u64, &[u8]),
    ) -> Result<Option<Vec<u8>>, i32> {
        let ends_page = offset.wrapping_add(piece.len() as u64).is_multiple_of(PAGE);
        if self.alone || self.unopened.is_none() || !ends_page {
            return Ok(None);
        }
        let call = self.hooks.write_call(h.pid).unwrap_or(WriteCall::Other);
        let transfer = match call.transfers() {
            [] => return Ok(None),
            [transfer] => transfer,
            _ => return Err(libc::EOPNOTSUPP),
        };
        // A buffer in a mapping of this file could need the page that the writer has locked.
        if !(piece.len() as u64 + 1..=MAX_IO as u64).contains(&transfer.length())
            || task::mapped_files(h.pid).any(|file| file.inode == inode.number)
        {
            return Ok(None);
        }
        let mut whole = Vec::new();
        for &(address, length) in &transfer.buffers {
            let start = whole.len();
            whole.resize(start + length as usize, 0);
            if task::read_memory(h.pid, address, &mut whole[start..]).is_err() {
                return Ok(None);
            }
        }
        Ok(whole.starts_with(piece).then_some(whole))
    }

    /// The server has these bytes, which the kernel will send next, at this offset.
    pub(super) fn expect_remainder(&self, h: &Header, offset: u64, bytes: &[u8]) {
        let remainder = Remainder { thread: h.pid, offset, bytes: bytes.to_vec() };
        let _ = self.node(h.node, |node| {
            node.remainder = (!bytes.is_empty()).then(|| Box::new(remainder));
        });
    }

    /// How many bytes of this piece the server has already. `None`: it is a new write.
    pub(super) fn take_remainder(&self, h: &Header, offset: u64, piece: &[u8]) -> Option<u32> {
        self.unopened.as_ref()?;
        let remainder = self.node(h.node, |node| node.remainder.take()).ok()??;
        let (known, rest) = remainder.bytes.split_at(piece.len().min(remainder.bytes.len()));
        if (remainder.thread, remainder.offset) != (h.pid, offset) || !piece.starts_with(known) {
            return None;
        }
        self.expect_remainder(h, offset + known.len() as u64, rest);
        // The kernel's pages have the bytes at its own idea of the end.
        self.drop_pages(self.inode(h.node).ok()?, || ());
        u32::try_from(known.len()).ok()
    }
}

/// What a call asks of a file that is open with or without `O_APPEND` and `O_DIRECT`.
fn requested_target(call: &WriteCall, appends: bool, is_direct: bool) -> Result<Target, i32> {
    let mut wishes = call.transfers().iter().map(|it| it.appends.unwrap_or(appends));
    let first = wishes.next();
    let is_mixed = wishes.any(|wish| Some(wish) != first);
    // A direct write of a batch can outlast its call, unless it appends. So this may be a later call.
    let is_unsure = is_direct
        && match call {
            WriteCall::Write(..) => false,
            _ => first.unwrap_or(false) != appends,
        };
    if is_mixed || is_unsure {
        return Err(libc::EOPNOTSUPP);
    }
    Ok(match (first.unwrap_or(appends), appends) {
        (false, _) => Target::Offset,
        (true, true) => Target::End,
        (true, false) => {
            Target::EndOnce { has_offset: !matches!(call, WriteCall::Write(_, false)) }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_refused_where_its_writes_cannot_be_told_apart() {
        let batch = |flags: &[Option<bool>]| {
            let transfer = |appends: &_| Transfer { appends: *appends, buffers: Vec::new() };
            WriteCall::Batch(flags.iter().map(transfer).collect())
        };
        let (once, refused) = (Ok(Target::EndOnce { has_offset: true }), Err(libc::EOPNOTSUPP));
        assert_eq!(requested_target(&batch(&[Some(true); 2]), false, false), once);
        assert_eq!(requested_target(&batch(&[Some(true), None]), true, false), Ok(Target::End));
        assert_eq!(requested_target(&batch(&[Some(true), None]), false, false), refused);
        assert_eq!(requested_target(&batch(&[Some(true)]), false, true), refused);
        assert_eq!(requested_target(&WriteCall::Other, true, true), refused);
        assert_eq!(requested_target(&WriteCall::Other, false, true), Ok(Target::Offset));
    }
}
