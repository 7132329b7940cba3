//! The place of `/proc`. Where a container has several nodes the kernel may not keep that name, so it asks for it on its
//! way to whatever is mounted there: each use of `/proc` is known just before it happens, and nothing is trapped.

use super::serve::{Answer, Served, Session};
use dvs_sys::features;
use dvs_sys::fuse::abi::ROOT_ID;
use dvs_sys::fuse::reply::Body;
use dvs_sys::fuse::{Device, Header};
use std::sync::Arc;

const NAME: &[u8] = b"proc";

impl Session {
    /// Whether this name of a directory is that place.
    pub(super) fn is_proc(&self, directory: u64, name: &[u8]) -> bool {
        directory == ROOT_ID
            && name == NAME
            && (!self.alone || self.hooks.corrects_proc())
            && features::whole_view()
    }

    /// Answers its lookup, when `/proc` has what the caller is about to look for. Any error would unmount it.
    pub(super) fn lookup_proc(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        body: &mut Body,
    ) -> Served {
        self.lookup_at_once(h, NAME, body).unwrap_or_else(|| self.lookup(h, NAME, body))?;
        let Some(prepare) = self.hooks.proc_entered(h.pid) else { return Ok(Answer::Body) };
        let entry = body.bytes().to_vec();
        let work = move || {
            let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(prepare));
            Ok(entry)
        };
        self.later(device, h, libc::EAGAIN, work).or(Ok(Answer::Body))
    }
}
