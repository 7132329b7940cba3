//! A copy and its original are one object, until the host renames the original, as editors do for a backup.
//!
//! Then both are seen, each by its own name, and what is done to one must not happen to the other.

use super::nodes::{Key, Lower, New, Place, Record, Side};
use super::resolve::c_name;
use super::{HostTree, read, write};
use crate::messages::InodeId;
use dvs_sys::hostfile;
use std::os::fd::AsFd;

impl HostTree {
    /// Sees to it that what was just found is not taken for its copy or its original, if that is elsewhere.
    pub(super) fn part_from_other_side(&self, new: &mut New) {
        let Some(known) = self.table().other_side(new) else { return };
        let (copy, original, place) = match &new.upper {
            Some((key, _)) => (Some(*key), known.lower.as_ref(), &known.place),
            None => (known.upper, new.lower.as_ref().map(|(lower, _)| lower), &new.place),
        };
        let (Some(copy), Some(original), Some(place)) = (copy, original, place) else { return };
        if self.is_only_name(place, original.key) != Some(true) {
            return;
        }
        self.table().part(known.number, copy, original.key);
        if write(&self.partners).remove(&copy).is_some() {
            self.note_partner(&copy, None);
            write(&self.parted).insert(copy, original.key);
        }
        if new.upper.is_some() {
            new.lower = None;
        }
    }

    /// The lower directory that the copy by this name is merged with; also again, when the host has put it back.
    pub(super) fn partner(&self, directory: &Record, name: &[u8], copy: Key) -> Option<Lower> {
        let Some(original) = read(&self.parted).get(&copy).copied() else {
            return read(&self.partners).get(&copy).cloned();
        };
        let lower =
            self.visible_lower(directory, name).ok()?.filter(|it| it.lower.key == original)?.lower;
        self.note_partner(&copy, Some(&lower));
        write(&self.partners).insert(copy, lower.clone());
        write(&self.parted).remove(&copy);
        Some(lower)
    }

    /// Whether a name shows an object of a lower layer that has no other.
    fn is_only_name(&self, (parent, name): &Place, original: Key) -> Option<bool> {
        let directory = self.record(InodeId { number: *parent, generation: 0 }).ok()?;
        if directory.upper.is_some() {
            let upper = self.descriptor_of(*parent, Side::Upper).ok()?;
            hostfile::status_at(upper.as_fd(), &c_name(name).ok()?).err()?;
        }
        let status = self.visible_lower(&directory, name).ok()??.status;
        let is_single = status.links == 1 || status.mode & libc::S_IFMT == libc::S_IFDIR;
        Some(is_single && Key::from(&status) == original)
    }
}
