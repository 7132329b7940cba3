//! Finds the names that the host has replaced, added or removed in its own root, as a package manager does.
//!
//! Clients cache an image without a time limit, so these names are recalled. Programs then get the new files, all of one
//! version. Those that have an old file open or mapped keep it, because the [table](super::nodes) retains its descriptor.

use super::HostTree;
use super::nodes::{Key, Lower, Record};
use super::places::REGION;
use super::resolve::{c_name, errno};
use crate::messages::{InodeId, Stale};
use crate::tree::{Outside, Result};
use dvs_sys::{clock, hostfile};
use std::collections::HashSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::Ordering::Relaxed;

/// File times come from a clock that lags by up to one tick of the kernel.
const CLOCK_LAG: i64 = 20_000_000;

fn nanoseconds((seconds, fraction): (i64, u32)) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(fraction.into())
}

impl HostTree {
    /// What has changed in the known directories of the host's root since the last call. `None` for another image.
    pub(super) fn find_upgrades(&self) -> Option<Outside> {
        let root = self.regions[REGION].lower.as_ref().filter(|it| it.host_root)?.fd.as_fd();
        let since =
            self.upgrades_seen.swap(clock::real(), Relaxed).max(nanoseconds(self.places.made))
                - CLOCK_LAG;
        let of_host = |it: &Record| {
            let lower = it.lower.clone().filter(|lower| !lower.empty && !self.places.has(lower));
            lower.filter(|_| it.region == REGION && it.is_directory()).map(|lower| (it.id(), lower))
        };
        let directories = Vec::from_iter(self.table().all().filter_map(of_host));
        let mut outside = Outside::default();
        for (directory, lower) in directories {
            // A directory that is gone is found through its parent.
            if hostfile::status_at(root, &lower.path)
                .is_ok_and(|it| nanoseconds(it.changed) >= since)
                && let Ok(names) = self.changed_names(root, (directory, &lower), since)
            {
                let names = names.into_iter().filter(|it| !self.is_covered(directory, it));
                outside.stale.extend(names.map(|name| Stale::Name(directory, name)));
                outside.stale.push(Stale::Content(directory));
            }
        }
        Some(outside)
    }

    /// The new names of a directory, and the known ones that it has lost.
    fn changed_names(
        &self,
        root: BorrowedFd<'_>,
        (directory, lower): (InodeId, &Lower),
        since: i64,
    ) -> Result<Vec<Vec<u8>>> {
        let named = hostfile::path_beneath(root, &lower.path).map_err(errno)?;
        let fd =
            hostfile::reopen(named.as_fd(), libc::O_RDONLY | libc::O_DIRECTORY).map_err(errno)?;
        let entries = hostfile::entries(fd.as_fd(), usize::MAX).map_err(errno)?;
        let present = HashSet::<Vec<u8>>::from_iter(entries.into_iter().map(|it| it.name));
        let is_new = |name: &&Vec<u8>| {
            let status = c_name(name).ok().and_then(|it| hostfile::status_at(fd.as_fd(), &it).ok());
            // To recall a directory that is still there would detach the mounts below it.
            status.is_none_or(|it| {
                nanoseconds(it.changed) >= since
                    && self.table().known(REGION, Key::from(&it)).is_none()
            })
        };
        let mut names = Vec::from_iter(present.iter().filter(is_new).cloned());
        let table = self.table();
        let originals = table.all().filter(|it| {
            it.upper.is_none() && it.lower.as_ref().is_some_and(|it| !self.places.has(it))
        });
        let places =
            originals.flat_map(|it| it.place.iter().chain(it.others.iter().map(|it| &it.0)));
        let lost =
            places.filter(|(parent, name)| *parent == directory.number && !present.contains(name));
        names.extend(lost.map(|it| it.1.clone()));
        Ok(names)
    }
}
