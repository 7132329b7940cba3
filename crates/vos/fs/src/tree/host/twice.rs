//! Folders and files of the host that are shared twice.
//!
//! Two regions over one folder have objects of their own, so neither knows what the other one caches or locks. And one
//! object cannot stand at both places, since a kernel gives a directory one parent and opens files without saying by
//! which way. What kernels have for this is a bind mount: so one region serves the folder, and each node binds it over
//! the other one, read-only if that is. The covered region stays for those who walk the tree without a kernel.

use super::HostTree;
use super::layout::components;
use super::nodes::{Key, Record};
use super::regions::MAX_REGIONS;
use crate::config::{Share, ShareMode};
use crate::messages::ROOT;
use crate::tree::Tree;
use std::path::{Path, PathBuf};

/// Most places in read-only shares that are covered by a writable one.
const MAX_INNER: usize = MAX_REGIONS;

/// A bind mount within the tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bind {
    /// What is shown: a path of the tree as it is without any of them.
    pub source: PathBuf,
    /// Where.
    pub target: PathBuf,
    /// Nothing may be changed there.
    pub read_only: bool,
}

/// The file of the host that an object of a shared folder is.
fn key(record: &Record) -> Option<Key> {
    record.upper.or(record.lower.as_ref().map(|lower| lower.key))
}

impl HostTree {
    /// The mounts that make one of what the tree's shares show twice, in the order in which they are made.
    #[must_use]
    pub fn binds(&self, shares: &[Share]) -> Vec<Bind> {
        // A mount of such a folder would show that share at the other place, too.
        let has_share_below =
            |path: &Path| shares.iter().any(|it| it.path != path && it.path.starts_with(path));
        let read_only = |share: &Share| share.mode == ShareMode::ReadOnly;
        let mut plain: Vec<&Share> =
            shares.iter().filter(|it| it.mode != ShareMode::CopyOnWrite).collect();
        // Who can serve others comes first.
        plain.sort_by_key(|it| {
            (read_only(it), it.host.components().count(), has_share_below(&it.path))
        });
        let (mut binds, mut serving) = (Vec::new(), Vec::<&Share>::new());
        for share in &plain {
            let mut places = serving.iter().filter_map(|outer| self.place_in(outer, share));
            match places.find(|place| !has_share_below(place)) {
                Some(source) => {
                    let (target, read_only) = (share.path.clone(), read_only(share));
                    binds.push(Bind { source, target, read_only });
                }
                None => serving.push(share),
            }
        }
        // A read-only share cannot serve a writable one that lies in it, so that part is served the other way round.
        serving.retain(|it| !read_only(it) && !has_share_below(&it.path));
        let outer = plain.iter().filter(|it| read_only(it));
        let pairs = outer.flat_map(|outer| serving.iter().map(move |inner| (outer, inner)));
        let inner =
            pairs.filter(|(outer, inner)| outer.host != inner.host).filter_map(|(outer, inner)| {
                let target = self.place_in(outer, inner)?;
                Some(Bind { source: inner.path.clone(), target, read_only: true })
            });
        binds.extend(inner.take(MAX_INNER));
        // Shares that a mount would hide are brought back.
        for Share { path, .. } in shares {
            if binds.iter().any(|bind| path.starts_with(&bind.target))
                && !binds.iter().any(|bind| *path == bind.target)
            {
                binds.push(Bind { source: path.clone(), target: path.clone(), read_only: false });
            }
        }
        binds.sort_by(|one, other| one.target.cmp(&other.target));
        binds
    }

    /// Where one share shows the very folder or file of another one. That is held from now on, as a share's root is: the
    /// host may move it.
    fn place_in(&self, outer: &Share, inner: &Share) -> Option<PathBuf> {
        let below = inner.host.strip_prefix(&outer.host).ok()?;
        let place: PathBuf = outer.path.components().chain(below.components()).collect();
        let (there, own) = (self.record_at(&place)?, self.record_at(&inner.path)?);
        if there.region != self.record_at(&outer.path)?.region || key(&there) != key(&own) {
            return None;
        }
        let fd = self.descriptor(&there).ok()?;
        let mut table = self.table();
        table.cache(there.number, there.side(), fd);
        table.get_mut(there.number).ok()?.pinned += 1;
        Some(place)
    }

    /// What a path of the tree means; its references are kept.
    pub(super) fn record_at(&self, path: &Path) -> Option<Record> {
        let step = |at, name: &[u8]| Some(self.lookup(at, name).ok()?.found?.attributes.inode);
        self.record(components(path).ok()?.into_iter().try_fold(ROOT, step)?).ok()
    }
}
