//! Compares the copies that are in sync, each at the same point of its stream.
//!
//! The majority's version counts. A tie goes by what is known of the copies, and is otherwise a conflict.

use crate::aside::Aside;
use crate::change::Inspection;
use crate::dirty::regions::{EXTENT, Region};
use crate::folder::{self, absent, join, window};
use crate::recovery::election::metadata;
use crate::resync::BATCH;
use crate::stream::{Stream, detached};
use dvs_sys::hostfile::{self, SetTime};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Result;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::MutexGuard;
use std::time::Instant;

/// Most paths that are named for each copy.
const MAX_PATHS: usize = 100;

type Paths = BTreeSet<Vec<u8>>;

/// The paths at which copies differ.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Differences {
    pub(crate) backups: BTreeMap<u16, Paths>,
    /// The home's content was wrong, and has been replaced.
    pub(crate) repaired: Paths,
    /// The home's names or attributes are wrong.
    pub(crate) home: Paths,
    /// Nothing says which version is right.
    pub(crate) conflicts: Paths,
}

fn note(paths: &mut Paths, path: &[u8]) {
    if paths.len() < MAX_PATHS {
        paths.insert(path.to_vec());
    }
}

/// The backup whose version outvotes the home's, if there is one.
fn outvoter<T: PartialEq>(own: &T, is_damaged: bool, theirs: &[(u16, T)]) -> Option<u16> {
    let votes = |value: &T| theirs.iter().filter(|it| it.1 == *value).count();
    let needed = votes(own) + usize::from(!is_damaged);
    theirs.iter().filter(|it| votes(&it.1) > needed).max_by_key(|it| votes(&it.1)).map(|it| it.0)
}

/// Whether at most half of the copies have the home's version.
fn is_tie<T: PartialEq>(own: &T, theirs: &[(u16, T)]) -> bool {
    2 * (1 + theirs.iter().filter(|it| it.1 == *own).count()) <= 1 + theirs.len()
}

/// When the home loses a tie with a backup.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Suspicion<'a> {
    /// At these paths, whose files fail their checksums.
    Paths(&'a [Vec<u8>]),
    /// No copy is more trustworthy than another, so a tie is a conflict.
    Unknown,
    /// Everywhere, because only the home has rebooted.
    Everywhere,
}

/// How a comparison shares the folder with its writers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    Full,
    /// It takes at most half of the streams' time.
    Throttled,
    /// The caller holds the folder's lock.
    Locked,
}

impl Stream {
    pub(crate) fn compare(
        &self,
        backups: &BTreeSet<u16>,
        suspicion: Suspicion<'_>,
        pace: Pace,
    ) -> Result<Differences> {
        self.compare_region((b"", Region::Tree), backups, suspicion, pace)
    }

    pub(crate) fn compare_region(
        &self,
        (top, region): (&[u8], Region),
        backups: &BTreeSet<u16>,
        suspicion: Suspicion<'_>,
        pace: Pace,
    ) -> Result<Differences> {
        let bytes = match region {
            Region::Tree => 0..u64::MAX,
            Region::Extent(index) => index * EXTENT..(index * EXTENT).saturating_add(EXTENT),
            Region::Attributes | Region::Entries => u64::MAX..u64::MAX,
        };
        let (mut pending, mut found) = (vec![(top.to_vec(), bytes.start)], Differences::default());
        let mut aside = self.copy_folder.clone().map(Aside::new);
        while !pending.is_empty() {
            let (began, mut asked) = (Instant::now(), Vec::new());
            for (path, offset) in pending.split_off(pending.len().saturating_sub(BATCH)) {
                let _guard = self.lock_for(pace)?;
                let answers = Vec::from_iter(
                    backups.iter().map(|node| (*node, self.inspect(*node, &path, offset, false))),
                );
                asked.push((self.root.inspect(&path, offset, false)?, answers, path, offset));
            }
            self.flush();
            for (own, answers, path, offset) in asked {
                let theirs = answers
                    .iter()
                    .map(|(node, answer)| Ok((*node, answer.recv().map_err(|_| detached())?)));
                let theirs = theirs.collect::<Result<Vec<_>>>()?;
                let is_suspect = match suspicion {
                    Suspicion::Paths(damaged) => Some(damaged.contains(&path)),
                    Suspicion::Unknown => None,
                    Suspicion::Everywhere => Some(true),
                };
                self.judge(
                    (&path, offset),
                    (&own, is_suspect),
                    &theirs,
                    pace,
                    (&mut found, &mut aside),
                )?;
                let all = || theirs.iter().map(|it| &it.1).chain([&own]);
                pending.extend(
                    BTreeSet::from_iter(all().flat_map(|it| &it.names))
                        .into_iter()
                        .filter(|_| region == Region::Tree)
                        .map(|name| (join(&path, name), 0)),
                );
                pending.extend(
                    all()
                        .map(|it| it.next)
                        .min()
                        .filter(|next| *next < bytes.end)
                        .map(|next| (path, next)),
                );
            }
            if pace == Pace::Throttled {
                std::thread::sleep(began.elapsed());
            }
        }
        Ok(found)
    }

    fn lock_for(&self, pace: Pace) -> Result<Option<MutexGuard<'_, ()>>> {
        (pace != Pace::Locked).then(|| self.exclusive()).transpose()
    }

    fn judge(
        &self,
        (path, offset): (&[u8], u64),
        (own, is_suspect): (&Inspection, Option<bool>),
        theirs: &[(u16, Inspection)],
        pace: Pace,
        (found, aside): (&mut Differences, &mut Option<Aside>),
    ) -> Result<()> {
        let objects = Vec::from_iter(theirs.iter().map(|(node, it)| (*node, metadata(it))));
        let is_damaged = is_suspect == Some(true);
        if outvoter(&metadata(own), is_damaged, &objects).is_some() {
            note(&mut found.home, path);
            return Ok(());
        }
        if is_suspect.is_none() && is_tie(&metadata(own), &objects) {
            note(&mut found.conflicts, path);
            return Ok(());
        }
        let mut right = own.hashes.clone();
        for ((index, right), offset) in right.iter_mut().enumerate().zip(window(offset, u64::MAX)) {
            let unreadable = Some(serde_bytes::ByteBuf::new());
            let hashes =
                theirs.iter().filter_map(|(node, it)| Some((*node, it.hashes.get(index)?.clone())));
            let hashes = Vec::from_iter(hashes.filter(|it| it.1 != unreadable));
            if let Some(node) = outvoter(right, is_damaged || *right == unreadable, &hashes) {
                let _guard = self.lock_for(pace)?;
                self.restore_chunk(node, path, offset, aside)?;
                note(&mut found.repaired, path);
                *right = hashes.into_iter().find(|it| it.0 == node).and_then(|it| it.1);
            } else if is_suspect.is_none() && is_tie(right, &hashes) {
                note(&mut found.conflicts, path);
                return Ok(());
            }
        }
        for (node, _) in
            theirs.iter().filter(|(_, it)| metadata(it) != metadata(own) || it.hashes != right)
        {
            note(found.backups.entry(*node).or_default(), path);
        }
        Ok(())
    }

    /// Replaces one chunk at the home with a backup's, under the folder's lock. The old one is set aside.
    fn restore_chunk(
        &self,
        node: u16,
        path: &[u8],
        offset: u64,
        aside: &mut Option<Aside>,
    ) -> Result<()> {
        let answer = self.inspect(node, path, offset, true);
        self.flush();
        let (theirs, (fd, object)) =
            (answer.recv().map_err(|_| detached())?, self.root.find(path)?.ok_or_else(absent)?);
        if let Some(aside) = aside {
            aside.before_write((path, fd.as_fd()), offset, &theirs.data)?;
        }
        let file = folder::open(fd.as_fd(), libc::O_WRONLY)?;
        file.write_all_at(&theirs.data, offset)?;
        // The file's checksums are valid for this time.
        hostfile::set_times(
            file.as_fd(),
            SetTime::Keep,
            SetTime::To(object.modified.0, object.modified.1),
        )?;
        file.sync_all()
    }
}
