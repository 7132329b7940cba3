//! The root of a mount once more, as an ordinary node, which a container then has in the root's place.
//!
//! The kernel makes the root's inode before it has agreed on access control lists, and marks it as one whose list is not
//! to be kept. Recent ones (seen with Linux 7.3) hold to that, and would ask for the list at each absolute path of
//! everybody but the owner.

use super::convert;
use super::serve::{Answer, Served, Session};
use crate::client::FOREVER;
use dvs_sys::fuse::abi::ROOT_ID;
use dvs_sys::fuse::reply::{Body, Entry};
use dvs_sys::fuse::{Header, Operation, Request, SECOND_ROOT};

/// Its id, which no other node gets. Only the kernel tells it from [`ROOT_ID`].
pub(super) const SECOND_ROOT_ID: u64 = 1 << 53;

/// Whether this is the lookup that finds it. Programs cannot make that: they do not get to the first root.
pub(super) fn is_wanted(request: &Request<'_>) -> bool {
    request.header.node == ROOT_ID
        && request.operation == Some(Operation::Lookup { name: SECOND_ROOT.as_bytes() })
}

/// Lets a request name the root where it names the second one.
pub(super) fn translate(request: &mut Request<'_>) {
    let translate = |id: &mut u64| *id = if *id == SECOND_ROOT_ID { ROOT_ID } else { *id };
    translate(&mut request.header.node);
    if let Some(Operation::Rename { new_parent, .. }) = &mut request.operation {
        translate(new_parent);
    }
}

impl Session {
    pub(super) fn lookup_second_root(&self, h: &Header, body: &mut Body) -> Served {
        let (mark, inode) = (self.client.mark(), self.inode(ROOT_ID)?);
        let (attributes, until) = self.client.attributes(convert::credentials(h), inode)?;
        let (attr_valid, attr) = self.attr_shown(ROOT_ID, &attributes, (until, mark));
        body.entry(&Entry {
            node: SECOND_ROOT_ID,
            generation: 0,
            name_valid: FOREVER,
            attr_valid,
            attr,
        });
        Ok(Answer::Body)
    }
}
