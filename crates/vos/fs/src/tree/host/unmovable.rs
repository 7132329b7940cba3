//! What a guest must not rename or remove in a share: the ways to what is hidden there, or may not be written.
//!
//! Under another path that would be neither at the next start, and the guest could put its own in the old place.

use super::nodes::Record;
use super::{HostTree, read};
use crate::config::{Share, ShareMode, TreeConfig};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Most links of one path, as the kernel has it.
const MAX_LINKS: usize = 40;

/// Their devices and inodes.
pub(super) fn of(config: &TreeConfig) -> Vec<(u64, u64)> {
    let (writable, guarded): (Vec<&Share>, Vec<&Share>) =
        config.shares.iter().partition(|share| share.mode == ShareMode::ReadWrite);
    let covers_itself = |share: &&Share| {
        writable.iter().any(|outer| {
            share
                .host
                .strip_prefix(&outer.host)
                .is_ok_and(|rest| outer.path.join(rest) == share.path)
        })
    };
    let above = guarded.into_iter().filter(covers_itself).filter_map(|share| share.host.parent());
    above.map(PathBuf::from).chain(config.hidden.clone()).flat_map(way_to).collect()
}

fn way_to(path: PathBuf) -> Vec<(u64, u64)> {
    let (mut way, mut paths) = (Vec::new(), vec![path]);
    for _ in 0..MAX_LINKS {
        let Some(path) = paths.pop() else { break };
        for step in path.ancestors() {
            let Ok(found) = step.symlink_metadata() else { continue };
            if found.is_symlink() && !way.contains(&(found.dev(), found.ino())) {
                paths.extend(step.read_link().map(|target| step.with_file_name(target)));
            }
            way.push((found.dev(), found.ino()));
        }
    }
    way
}

impl HostTree {
    pub(super) fn is_unmovable(&self, record: &Record) -> bool {
        record.upper.is_some_and(|key| read(&self.unmovable).contains(&(key.device, key.inode)))
    }
}
