//! Access control lists of the tree's objects. The clients' kernels enforce them; here they are kept and inherited.
//!
//! They are the real lists of the host's files, so that the host's file system keeps them in step with the mode, and
//! the next server finds them. Entries for somebody who has no id in the DC are not shown, since a kernel refuses a list
//! that has one; they stay in a shared folder when the others are changed, since they may deny.

use super::nodes::{Record, Side};
use super::resolve::{c_name, errno};
use super::{HostTree, Upper, marks};
use crate::acl::{self, ACCESS, Acl, DEFAULT, KILL_SET_GID, Named};
use crate::config::{IDS, IdMap};
use crate::messages::{AttributeChanges, Attributes, InodeId, MAX_XATTR};
use crate::tree::{Life, Result};
use dvs_sys::hostfile;
use std::os::fd::{AsFd, BorrowedFd};

/// Room for the names of the extended attributes of nearly every file.
const USUAL_NAMES: usize = 256;

/// The value of one of a file's lists.
fn value(fd: BorrowedFd<'_>, name: &[u8]) -> Result<Option<Vec<u8>>> {
    match hostfile::get_xattr(fd, &c_name(name)?, MAX_XATTR) {
        Err(error) if matches!(error.errno, libc::ENODATA | libc::EOPNOTSUPP) => Ok(None),
        other => other.map(Some).map_err(errno),
    }
}

fn read(fd: BorrowedFd<'_>, name: &[u8]) -> Result<Option<Acl>> {
    value(fd, name)?.map(|value| Acl::decode(&value).ok_or(libc::EIO)).transpose()
}

fn write(fd: BorrowedFd<'_>, name: &[u8], list: &Acl) -> Result<()> {
    hostfile::set_xattr(fd, &c_name(name)?, &list.encode(), 0).map_err(errno)
}

/// Whether a file surely has no list: one call says so of both.
fn has_none(fd: BorrowedFd<'_>) -> bool {
    match hostfile::list_xattrs(fd, USUAL_NAMES) {
        Ok(names) => !names.split(|byte| *byte == 0).any(acl::is_acl),
        Err(error) => error.errno == libc::EOPNOTSUPP,
    }
}

/// [`Attributes::acls`] of a file. Lists that cannot be read count as some: who asks for them gets the error.
fn sum(fd: BorrowedFd<'_>) -> u32 {
    if has_none(fd) {
        return 0;
    }
    match [ACCESS, DEFAULT].map(|name| value(fd, name)) {
        [Ok(None), Ok(None)] => 0,
        values => marks::sum(&values.map(|it| it.ok().flatten().unwrap_or_default()).join(&0)) | 1,
    }
}

/// What is made in a folder of ours must not inherit from the host's folders above it.
pub(super) fn end_inheritance(folder: BorrowedFd<'_>) -> Result<()> {
    match hostfile::remove_xattr(folder, &c_name(DEFAULT)?) {
        Err(error) if !matches!(error.errno, libc::ENODATA | libc::EOPNOTSUPP) => Err(error.errno),
        _ => Ok(()),
    }
}

/// The host's id of somebody in the DC.
fn on_host(ids: IdMap, who: Named) -> Option<u32> {
    match who {
        Named::User(id) => ids.uid_on_host(id),
        Named::Group(id) => ids.gid_on_host(id),
    }
}

/// The DC's id of somebody on the host, if that means nobody else.
fn in_dc(ids: IdMap, who: Named) -> Option<u32> {
    match (ids, who) {
        (IdMap::Identity, Named::User(id) | Named::Group(id)) => (id < IDS).then_some(id),
        (IdMap::Single { host_uid, uid, .. }, Named::User(id)) => (id == host_uid).then_some(uid),
        (IdMap::Single { host_gid, gid, .. }, Named::Group(id)) => (id == host_gid).then_some(gid),
    }
}

impl HostTree {
    /// [`Attributes::acls`] of an object. That it has none is remembered, where nobody else can give it one.
    pub(super) fn acls_of(&self, record: &Record, fd: BorrowedFd<'_>, life: Life) -> u32 {
        if record.has_acls == Some(false)
            || record.kind == libc::S_IFLNK
            || self.placed(record).is_some()
        {
            return 0;
        }
        let sum = sum(fd);
        if sum == 0
            && life != Life::Shared
            && let Ok(known) = self.table().get_mut(record.number)
        {
            // Not if one is being set meanwhile.
            known.has_acls.get_or_insert(false);
        }
        sum
    }

    /// One of an object's lists, as the DC sees it.
    pub(super) fn acl(&self, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
        let record = self.record(inode)?;
        let attributes = self.found(&record)?.attributes;
        if attributes.acls == 0 {
            return Err(libc::ENODATA);
        }
        let list = read(self.descriptor(&record)?.as_fd(), name)?.ok_or(libc::ENODATA)?;
        let mut list = list.mapped(|who| in_dc(self.ids, who));
        if name == ACCESS {
            // The real ones may be more, see `set_override`.
            list.set_owner_rights(attributes.mode);
        }
        Ok(list.encode())
    }

    /// Sets or removes one of an object's lists. Doing it twice does no harm.
    pub(super) fn change_acl(
        &self,
        inode: InodeId,
        name: &[u8],
        value: Option<(&[u8], u32)>,
    ) -> Result<()> {
        let known = self.record(inode)?;
        if known.kind == libc::S_IFLNK {
            return Err(libc::EOPNOTSUPP);
        }
        let list = value.map(|(value, _)| Acl::decode(value).ok_or(libc::EINVAL)).transpose()?;
        let record = self.copy_up(inode, None)?;
        let fd = self.descriptor_of(record.number, Side::Upper)?;
        let fd = fd.as_fd();
        let Some(list) = list else {
            return hostfile::remove_xattr(fd, &c_name(name)?).map_err(errno);
        };
        let mut real = list.mapped(|who| on_host(self.ids, who));
        if real.encode().len() != list.encode().len() {
            return Err(libc::EINVAL);
        }
        if self.regions[record.region].upper == Upper::Host
            && let Some(old) = read(fd, name)?
        {
            real.adopt(&old, |who| in_dc(self.ids, who).is_none());
        }
        if !list.is_mode() || name == DEFAULT {
            self.table().get_mut(record.number)?.has_acls = Some(true);
        }
        if name == DEFAULT {
            return write(fd, name, &real);
        }
        let set_mode = |mode| {
            let changes = AttributeChanges { mode: Some(mode), ..AttributeChanges::default() };
            self.change_owner_and_mode(&record, fd, &changes)
        };
        let mut mode = self.found(&record)?.attributes.mode & 0o7777;
        if value.is_some_and(|(_, flags)| flags & KILL_SET_GID != 0) && mode & libc::S_ISGID != 0 {
            mode &= !libc::S_ISGID;
            set_mode(mode)?;
        }
        let has_stored_owner =
            dvs_sys::hostfile::status(fd).is_ok_and(|it| self.stored_owner(fd, &it).is_some());
        if !self.overrides_in(record.region) && !has_stored_owner {
            return write(fd, name, &real);
        }
        // The daemon can always use its own files.
        real.set_owner_rights(0o700);
        write(fd, name, &real)?;
        set_mode(mode & 0o7000 | list.mode())
    }

    /// Gives a new object what it inherits of its directory's default list. The permission bits that it may have,
    /// which the caller must set; `None`: there is no such list, so the umask counts.
    pub(super) fn inherit_acl(
        &self,
        (directory, attributes): (&Record, &Attributes),
        fd: BorrowedFd<'_>,
    ) -> Result<Option<u32>> {
        if attributes.acls == 0 {
            return Ok(None);
        }
        let above = self.descriptor_of(directory.number, Side::Upper)?;
        let Some(list) = read(above.as_fd(), DEFAULT)? else { return Ok(None) };
        let kind = hostfile::status(fd).map_err(errno)?.mode & libc::S_IFMT;
        // It was made in the work folder. Elsewhere the host has done this.
        if self.keeps_marks(directory.region) && kind != libc::S_IFLNK {
            write(fd, ACCESS, &list)?;
            if kind == libc::S_IFDIR {
                write(fd, DEFAULT, &list)?;
            }
        }
        Ok(Some(list.mode()))
    }

    /// Gives a copy the lists of its original; its mode must be set afterwards. Where the upper layer cannot have them
    /// this fails, since without them the copy would let in who was kept out.
    pub(super) fn copy_acls(&self, from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> Result<()> {
        if has_none(from) {
            return Ok(());
        }
        for name in [ACCESS, DEFAULT] {
            if let Some(list) = read(from, name)? {
                let shown = list.mapped(|who| in_dc(self.ids, who));
                write(to, name, &shown.mapped(|who| on_host(self.ids, who)))?;
            }
        }
        Ok(())
    }
}
