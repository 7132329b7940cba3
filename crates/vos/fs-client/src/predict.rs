//! Changes of attributes whose result is known without the server.

use dvs_fs::messages::{AttributeChanges, Attributes, TimeChange};

/// Whether a mode has neither set-id bits nor the sticky one.
pub(crate) fn is_plain(mode: u32) -> bool {
    mode & 0o7000 == 0
}

/// Whether the server will surely do this, and leave the attributes as [`apply`] does.
pub(crate) fn is_predictable(changes: &AttributeChanges, attributes: &Attributes) -> bool {
    let AttributeChanges { mode, uid, gid, size, accessed, modified, .. } = *changes;
    is_plain(attributes.mode)
        && mode.is_none_or(is_plain)
        && uid.is_none_or(|uid| uid == attributes.uid)
        && gid.is_none_or(|gid| gid == attributes.gid)
        && size.is_none()
        && accessed != Some(TimeChange::Now)
        && modified != Some(TimeChange::Now)
}

/// Sets mode and times.
pub(crate) fn apply(changes: &AttributeChanges, attributes: &mut Attributes) {
    if let Some(mode) = changes.mode {
        attributes.mode = attributes.mode & libc::S_IFMT | mode & 0o777;
    }
    if let Some(TimeChange::To(time)) = changes.accessed {
        attributes.accessed = time;
    }
    if let Some(TimeChange::To(time)) = changes.modified {
        attributes.modified = time;
    }
}
