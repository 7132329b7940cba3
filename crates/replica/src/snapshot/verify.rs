//! Finds changes that no tap has reported, such as those of the host's own programs.
//!
//! The copy receives every reported change, so any difference from the source is an unreported one. Only objects with a
//! recent `ctime` are compared.

use super::COPY;
use super::paths::walk;
use crate::recovery::election::agree;
use crate::stream::{Stream, detached};
use std::io::Result;
use std::ops::ControlFlow;

/// The path of an object that has changed since `since`, in seconds and nanoseconds, and differs from its copy.
pub(crate) fn find_unreported(stream: &Stream, since: (i64, u32)) -> Result<Option<Vec<u8>>> {
    let mut outcome = Ok(false);
    let path = walk(&stream.root, |path, status| {
        if status.changed >= since {
            outcome = differs(stream, path, status.size);
        }
        if matches!(outcome, Ok(false)) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    outcome.map(|_| path)
}

/// Compares the attributes, the entries and the first `size` bytes at a path.
fn differs(stream: &Stream, path: &[u8], size: u64) -> Result<bool> {
    let mut offset = 0;
    loop {
        let guard = stream.exclusive()?;
        // A reported change has scheduled this path for another copy.
        if stream.state().worklists.get(&COPY).is_some_and(|list| list.overlaps(path)) {
            return Ok(false);
        }
        let answer = stream.inspect(COPY, path, offset, false);
        let source = stream.root.inspect(path, offset, false)?;
        drop(guard);
        stream.flush();
        let copy = answer.recv().map_err(|_| detached())?;
        if !agree(&source, &copy) || source.names != copy.names {
            return Ok(true);
        }
        offset = source.next.min(copy.next);
        if offset >= size {
            return Ok(false);
        }
    }
}
