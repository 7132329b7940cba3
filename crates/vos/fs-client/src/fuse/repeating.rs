//! Answers the process that repeats what other nodes have changed (see [`crate::watching`]): everything has happened
//! already, so nothing is done.
//!
//! The kernel looks the names of a change up under their directories' locks, and changes them before it gives the
//! locks back. So a change is answered only if its names were looked up for it; otherwise the kernel had something
//! else by such a name, and the change is refused and repeated.

use super::convert;
use super::serve::{Answer, Session};
use crate::client::OWN;
use crate::watching::Shown;
use dvs_fs::messages::{Attributes, InodeId, Time};
use dvs_sys::fuse::abi::open;
use dvs_sys::fuse::reply::{Body, Entry};
use dvs_sys::fuse::{Header, Operation, Request};
use std::time::Duration;

/// The open file of a closing that is repeated; no other one has this number.
pub(super) const REPEATED: u64 = 1 << 61;
/// How long the kernel may keep what it knows of a stand-in. It forgets it before.
const KEPT: Duration = Duration::from_secs(1);

/// What a stand-in looks like: it belongs to the process that repeats, which so may do anything with it.
fn stand_in(h: &Header, number: u64, directory: bool) -> Attributes {
    let time = Time::default();
    Attributes {
        inode: InodeId { number, generation: 0 },
        mode: if directory { libc::S_IFDIR | 0o755 } else { libc::S_IFREG | 0o644 },
        links: if directory { 2 } else { 1 },
        uid: h.uid,
        gid: h.gid,
        rdev: 0,
        size: 0,
        blocks: 0,
        accessed: time,
        modified: time,
        changed: time,
        acls: 0,
    }
}

impl Session {
    /// Answers what belongs to a repeated change. `None`: it does not.
    pub(super) fn repeated(
        &self,
        request: &Request<'_>,
        body: &mut Body,
    ) -> Option<Result<Answer, i32>> {
        let h = &request.header;
        let operation = request.operation.as_ref()?;
        if let Operation::Flush { handle: REPEATED, .. }
        | Operation::Release { handle: REPEATED, .. } = operation
        {
            return Some(Ok(Answer::Body));
        }
        let mut job = self.client.watching.job_of(h.pid)?;
        let parent = self.inode(h.node).ok();
        if let Operation::Lookup { name } = operation {
            let shown = job.as_mut()?.look_up(parent?, name)?;
            drop(job);
            let object = if let Shown::Object(found) = &shown { Some(found.inode) } else { None };
            self.note_name(parent?, name, object.filter(|it| self.client.is_known(*it)));
            return Some(self.show(h, shown, body));
        }
        // Without a job, as after a wait that was given up, nothing may be done either.
        let is_one = |parent: Option<InodeId>, name: &[u8]| {
            let job = job.as_ref();
            parent.is_some_and(|parent| job.is_some_and(|job| job.changes(parent, name)))
        };
        let object = job.as_ref().and_then(|job| job.object);
        let is_object = |inode: Option<InodeId>| inode.is_some() && inode == object;
        let found = self.node(h.node, |node| (node.inode, node.stand_in, node.attached)).ok();
        let (inode, instead, attached) = found.unwrap_or_default();
        if attached {
            // The same process opens what programs pass to those of this node.
            return None;
        }
        let done = match operation {
            Operation::MkNod { name, .. } if is_one(parent, name) => {
                Some(self.show(h, Shown::StandIn(false), body))
            }
            Operation::MkDir { name, .. } if is_one(parent, name) => {
                Some(self.show(h, Shown::StandIn(true), body))
            }
            Operation::Unlink { name } | Operation::RmDir { name } if is_one(parent, name) => {
                Some(Ok(Answer::Body))
            }
            Operation::Rename { name, new_parent, new_name, flags }
                if is_one(parent, name) && is_one(self.inode(*new_parent).ok(), new_name) =>
            {
                self.note_rename(
                    (parent?, name),
                    (self.inode(*new_parent).ok()?, new_name),
                    *flags,
                );
                Some(Ok(Answer::Body))
            }
            Operation::GetAttr { .. } | Operation::SetAttr(_) if instead.is_some() => {
                let attributes = stand_in(h, h.node, instead == Some(true));
                body.attr_out(KEPT, &convert::attr(&attributes));
                Some(Ok(Answer::Body))
            }
            Operation::SetAttr(_) if is_object(inode) => {
                drop(job);
                return Some(self.as_it_is(inode?, body));
            }
            Operation::Open { .. } if instead.is_some() || is_object(inode) => {
                if self.is_passed(h.node) {
                    // Passed through, its closing would be the host's news, and repeated without end.
                    return Some(Err(libc::EBUSY));
                }
                body.open(REPEATED, open::DIRECT_IO | open::KEEP_CACHE | open::NOFLUSH);
                Some(Ok(Answer::Body))
            }
            _ => None,
        };
        done.or_else(|| changes(operation).then_some(Err(libc::EAGAIN)))
    }

    /// The kernel has asked for a change of attributes that somebody has made: it gets what they are now.
    fn as_it_is(&self, inode: InodeId, body: &mut Body) -> Result<Answer, i32> {
        let (attributes, _) = self.client.attributes(OWN, inode)?;
        body.attr_out(Duration::ZERO, &convert::attr(&attributes));
        Ok(Answer::Body)
    }

    fn show(&self, h: &Header, shown: Shown, body: &mut Body) -> Result<Answer, i32> {
        let mut nodes = self.nodes.lock().unwrap();
        let (known, directory) = match shown {
            Shown::Absent => return Err(libc::ENOENT),
            Shown::StandIn(directory) => (None, directory),
            Shown::Object(found) => {
                let node = nodes.enter_again(found.inode);
                (node.map(|node| (node, found)), found.mode & libc::S_IFMT == libc::S_IFDIR)
            }
        };
        let (node, attributes, attr_valid) = match known {
            Some((node, found)) => (node, found, Duration::ZERO),
            None => {
                let node = nodes.enter_stand_in(directory);
                (node, stand_in(h, node, directory), KEPT)
            }
        };
        // The name is for this change alone.
        let attr = convert::attr(&attributes);
        body.entry(&Entry { node, attr_valid, attr, ..Entry::default() });
        Ok(Answer::Body)
    }

    /// Attributes are about to be changed through this mount.
    pub(super) fn before_attributes_change(&self, h: &Header) {
        if let Ok(inode) = self.inode(h.node) {
            self.client.watching.leave(inode);
        }
    }
}

/// Whether an operation would change the tree, or begin to.
pub(super) fn changes(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Open { flags, .. } => {
            flags & (libc::O_ACCMODE | libc::O_TRUNC).cast_unsigned() != 0
        }
        Operation::MkNod { .. }
        | Operation::MkDir { .. }
        | Operation::Symlink { .. }
        | Operation::Link { .. }
        | Operation::Create { .. }
        | Operation::Unlink { .. }
        | Operation::RmDir { .. }
        | Operation::Rename { .. }
        | Operation::SetAttr(_) => true,
        _ => false,
    }
}
