//! Access control lists: the kernel asks for an object's whenever somebody else than the owner uses it, keeps it as
//! long as the attributes, and enforces it. These tell whether there is one, so that mostly the server is not asked.

use super::convert;
use super::serve::{Answer, Served, Session};
use crate::predict::is_plain;
use dvs_fs::acl::{self, Acl};
use dvs_fs::messages::{AttributeChanges, Attributes, Operation as Ask};
use dvs_sys::fuse::Header;

impl Session {
    /// One of an object's two lists.
    pub(super) fn acl(&self, h: &Header, name: &[u8]) -> Result<Vec<u8>, i32> {
        let inode = self.node(h.node, |node| node.inode)?.or_else(|| self.loans.fifo(h));
        let inode = inode.ok_or(libc::ENODATA)?;
        // A description is opened with its own rights, not with its file's. A shared node must keep the file's.
        if self.attached.looked_up(h.node, h.pid).is_some()
            && self.node(h.node, |node| node.attached)?
        {
            return Err(libc::ENODATA);
        }
        let (mark, credentials) = (self.client.mark(), convert::credentials(h));
        // Also for their lease: under it a change of the list is recalled.
        let (attributes, until) = self.client.attributes(credentials, inode)?;
        self.note_acl(h, &attributes);
        // Without one the next change is not recalled. A kernel that is told while it asks does not keep the answer.
        if attributes.acls != 0
            && self.client.remaining(until).is_zero()
            && let Some(kernel) = self.keeps.get().and_then(|own| self.client.invalidator(*own))
        {
            kernel.attributes(inode);
        }
        if attributes.acls == 0 && !self.client.attributes_changed(mark, inode) {
            return Err(libc::ENODATA);
        }
        match self.client.xattr(credentials, inode, name) {
            Err(libc::EOPNOTSUPP) => Err(libc::ENODATA),
            other => other,
        }
    }

    /// Whether what is kept here says that an object has no list. It waits for nothing.
    pub(super) fn has_no_acl(&self, h: &Header) -> bool {
        let (mark, Ok(inode)) = (self.client.mark(), self.inode(h.node)) else { return false };
        let Some((attributes, _)) = self.client.kept_attributes(inode) else { return false };
        self.note_acl(h, &attributes);
        attributes.acls == 0 && !self.client.attributes_changed(mark, inode)
    }

    /// From now on a recall is told to the kernel; one that came before this was not.
    fn note_acl(&self, h: &Header, attributes: &Attributes) {
        let _ = self.node(h.node, |node| node.shown.answer_acl(attributes));
    }

    /// Sets one of an object's lists, or removes it.
    pub(super) fn set_acl(
        &self,
        h: &Header,
        name: &[u8],
        value: Option<&[u8]>,
        kill_set_gid: bool,
    ) -> Served {
        let inode = self.inode(h.node)?;
        // So `cp -p` and `sed -i` set the mode of a new file, which can be held back.
        let mode = value.filter(|_| name == acl::ACCESS).and_then(Acl::decode).filter(Acl::is_mode);
        let has_only_rights = |new: Attributes| new.acls == 0 && is_plain(new.mode);
        let name = name.to_vec();
        let operation = match (mode, value) {
            (Some(list), _) if self.client.delegated(inode).is_some_and(has_only_rights) => {
                let changes = AttributeChanges { mode: Some(list.mode()), ..Default::default() };
                Ask::SetAttributes { inode, handle: None, changes }
            }
            (_, Some(value)) => {
                let flags = if kill_set_gid { acl::KILL_SET_GID } else { 0 };
                Ask::SetXattr { inode, name, value: value.to_vec(), flags }
            }
            (_, None) => Ask::RemoveXattr { inode, name },
        };
        self.client.perform(convert::credentials(h), operation)?;
        Ok(Answer::Body)
    }
}
