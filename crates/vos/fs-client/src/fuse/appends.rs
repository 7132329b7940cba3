//! Decides whether a write appends.

use super::files::has;
use super::serve::Session;
use crate::write_call::{Transfer, WriteCall};
use dvs_sys::fuse::Header;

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
        let is_cached = self.writes_through_pages(flags);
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
