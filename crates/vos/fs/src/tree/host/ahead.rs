//! A tree that is opened, and looked into, before it is known for whom.
//!
//! It then shows the image alone. What its container shares with the host, and what it is called, is told
//! later and once. The image may have been changed meanwhile, by an update of the host's packages: what is known
//! of it is therefore looked at again.

use super::layout::{Way, components};
use super::nodes::{Key, Lower};
use super::places::REGION;
use super::{HostTree, read};
use crate::config::{ConfigError, LayoutOptions, TreeConfig};
use crate::messages::{InodeId, ROOT};
use crate::tree::{Looked, Tree};
use dvs_sys::hostfile;
use std::os::fd::AsFd;

impl HostTree {
    /// Shows what a configuration has beside the image and the folder for the writable part, with which the
    /// tree was opened. Answers the names that mean something else since then, with their directories.
    ///
    /// # Errors
    /// As [`HostTree::open`].
    pub fn complete(&self, config: &TreeConfig) -> Result<Vec<(InodeId, Vec<u8>)>, ConfigError> {
        self.complete_with(config, &LayoutOptions::default())
    }

    /// Like [`HostTree::complete`], with layout options.
    ///
    /// # Errors
    /// As [`HostTree::open`].
    pub fn complete_with(
        &self,
        config: &TreeConfig,
        options: &LayoutOptions,
    ) -> Result<Vec<(InodeId, Vec<u8>)>, ConfigError> {
        self.put_names(config, options);
        let mut changed = Vec::new();
        for share in &config.shares {
            changed.extend(self.covered_by(&components(&self.follow_image_links(&share.path))?));
        }
        for path in options.directories.iter().chain(options.links.iter().map(|(link, _)| link)) {
            let path = self.follow_image_links(path);
            if self.record_at(&path).is_none() {
                changed.extend(self.covered_by(&components(&path)?));
            }
        }
        self.add_shares(config, options, Way::Begins)?;
        self.apply_options(options, Way::Begins);
        Ok(changed)
    }

    /// The names of a path that a folder shown there changes: the last one, and the first that is missing on
    /// the way.
    fn covered_by(&self, names: &[&[u8]]) -> Option<(InodeId, Vec<u8>)> {
        let (last, above) = names.split_last()?;
        let mut directory = ROOT;
        for name in above {
            match self.lookup(directory, name) {
                Ok(Looked { found: Some(found), .. }) => directory = found.attributes.inode,
                _ => return Some((directory, name.to_vec())),
            }
        }
        Some((directory, last.to_vec()))
    }

    /// Whether the root has a directory of this name which, with all below it, belongs to the image and the writable
    /// part alone: no shared folder is shown there.
    #[must_use]
    pub fn is_unshared(&self, name: &[u8]) -> bool {
        let Ok(Looked { found: Some(found), .. }) = self.lookup(ROOT, name) else { return false };
        let top = found.attributes.inode;
        let table = self.table();
        let plain = table.get(top).is_ok_and(|it| it.is_directory() && it.region == REGION);
        let is_below = |mut number: u64| {
            while number != top.number {
                match table.get(InodeId { number, generation: 0 }).map(|it| it.place.as_ref()) {
                    Ok(Some((parent, _))) => number = *parent,
                    _ => return false,
                }
            }
            true
        };
        let shared = read(&self.mounts).keys().any(|(directory, _)| is_below(*directory));
        drop(table);
        self.forget(top, 1);
        plain && !shared
    }

    /// Whether all that is known of the image is as it was at a time (of the real clock, nanoseconds), as far as
    /// the host's file systems tell. A new name shows in the directory that it is in.
    #[must_use]
    pub fn is_unchanged_since(&self, time: i64) -> bool {
        let Some(layer) = self.regions.get(REGION).and_then(|region| region.lower.as_ref()) else {
            return false;
        };
        let unchanged = |lower: &Lower| {
            // What the layout has put there changes with the directory of the original, if it has one. The others'
            // paths have no links in them.
            self.places.has(lower)
                || hostfile::status_at(layer.fd.as_fd(), &lower.path).is_ok_and(|now| {
                    let (seconds, nanoseconds) = now.changed;
                    Key::from(&now) == lower.key
                        && seconds * 1_000_000_000 + i64::from(nanoseconds) < time
                })
        };
        self.table().lowers(REGION).iter().all(unchanged)
    }
}
