//! Guesses what programs will ask for next. Pure: time is given, in milliseconds. A wrong guess costs time, never a
//! wrong answer.

use super::stock::Stock;
use crate::listings::Listing;
use dvs_fs::messages::{DirectoryEntry, InodeId};
use std::cmp::Ordering;
use std::sync::Arc;

/// A directory is listed when so many of its names were looked up, and one for each [`BYTES_PER_MISS`] of its size (some
/// sixteen names): an entry of a listing costs the server as much as a lookup, and only saves the way.
const LEAST_MISSES: u64 = 8;
const BYTES_PER_MISS: u64 = 512;
/// So many times fewer are enough in an image, or when [`LEAST_MISSES`] names of the last listing were wanted.
const EAGERNESS: u64 = 4;
/// Most names that are fetched for each of these, since not every file system's sizes tell.
const NAMES_PER_MISS: usize = 64;
/// Lookups are counted for so long, and lead to one listing at most.
const COUNTED_FOR: u64 = 10_000;
/// Most directories whose lookups are counted, and whose order is known.
const MAX_DIRECTORIES: usize = 256;
/// Most entries of one directory, and of all.
const MAX_LISTED: usize = 8192;
const MAX_ENTRIES: usize = 4 * MAX_LISTED;
/// Most threads that are followed.
const MAX_THREADS: usize = 64;
/// A thread walks through files when so many in a row have followed each other in one of the [`ORDERS`].
const LEAST_STEPS: u32 = 4;
/// Files that are fetched at a time: twice as many when half of the last ones were wanted, else half as many.
const LEAST_FILES: usize = 2;
const MOST_FILES: usize = 64;

/// As listed (`tar`, `grep -r`), by name (`*`, `git`, `rsync`), by number (`cp -r`).
const ORDERS: [fn(&DirectoryEntry, &DirectoryEntry) -> Ordering; 3] =
    [|a, b| a.cookie.cmp(&b.cookie), |a, b| a.name.cmp(&b.name), |a, b| a.inode.cmp(&b.inode)];

/// What one thread has opened.
#[derive(Debug, Default)]
struct Walk {
    last: Option<(InodeId, DirectoryEntry)>,
    steps: [u32; ORDERS.len()],
    files: usize,
    /// How many were guessed last, and how many of these it has opened.
    guessed: usize,
    right: usize,
}

/// What was learned from the requests of one client.
#[derive(Debug, Default)]
pub(super) struct Walks {
    /// Of names that are there, and of absent ones: since when, and how many; `None`: it was listed.
    misses: Stock<(InodeId, bool), (u64, Option<u64>), MAX_DIRECTORIES>,
    /// Fetched names that were looked up since the last listing.
    wanted: u64,
    listings: Stock<InodeId, Listing, MAX_DIRECTORIES>,
    entries: usize,
    threads: Stock<u32, Walk, MAX_THREADS>,
    /// Tells the age of listings and walks.
    events: u64,
}

impl Walks {
    /// A name of a directory of this size was looked up at the server. How many of its names to fetch, if any.
    pub(super) fn missed(
        &mut self,
        now: u64,
        directory: (InodeId, bool),
        size: u64,
        is_image: bool,
    ) -> Option<usize> {
        self.misses.take_before(now.saturating_sub(COUNTED_FOR));
        let (since, before) = self.misses.get(&directory).copied().unwrap_or((now, Some(0)));
        let is_eager = is_image || directory.1 && self.wanted >= LEAST_MISSES;
        let misses = before? + if is_eager { EAGERNESS } else { 1 };
        let lists = misses >= LEAST_MISSES.max(size / BYTES_PER_MISS);
        self.misses.put(since, directory, (since, (!lists).then_some(misses)));
        if lists {
            self.wanted = 0;
        }
        lists.then(|| MAX_LISTED.min(misses as usize * NAMES_PER_MISS))
    }

    /// Marks a directory as listed. False if it was listed or searched lately.
    pub(super) fn begin_listing(&mut self, now: u64, directory: InodeId) -> bool {
        let is_new = self.misses.get(&(directory, true)).is_none();
        if is_new {
            self.misses.put(now, (directory, true), (now, None));
        }
        is_new
    }

    /// A name that was fetched is looked up.
    pub(super) fn name_wanted(&mut self) {
        self.wanted += 1;
    }

    /// A page of a directory was listed, after this cookie.
    pub(super) fn listed(&mut self, directory: InodeId, after: u64, page: &Listing) {
        let mut all = self.listings.take(&directory).unwrap_or_default();
        self.entries -= all.len();
        if after == 0 && page.len() <= MAX_LISTED {
            all = Arc::clone(page);
        } else if all.len() + page.len() <= MAX_LISTED {
            let known = all.last().map_or(0, |entry| entry.cookie);
            Arc::make_mut(&mut all).extend(page.iter().filter(|it| it.cookie > known).cloned());
        }
        (self.events, self.entries) = (self.events + 1, self.entries + all.len());
        self.entries -=
            self.listings.put(self.events, directory, all).map_or(0, |(_, old)| old.len());
        while self.entries > MAX_ENTRIES
            && let Some((_, old)) = self.listings.take_oldest(u64::MAX)
        {
            self.entries -= old.len();
        }
    }

    /// A thread opens the file with this number, which `is_there` already or not. The names to be fetched with it.
    pub(super) fn opens(
        &mut self,
        thread: u32,
        directory: InodeId,
        number: u64,
        is_there: bool,
    ) -> Vec<Vec<u8>> {
        let Some(listing) = self.listings.get(&directory) else { return Vec::new() };
        let Some(entry) = listing.iter().find(|entry| entry.inode == number) else {
            return Vec::new();
        };
        let mut walk = self.threads.take(&thread).unwrap_or_default();
        walk.step(directory, entry);
        walk.right += usize::from(is_there);
        let names = if is_there { Vec::new() } else { walk.guess(listing, entry) };
        self.events += 1;
        self.threads.put(self.events, thread, walk);
        names
    }
}

impl Walk {
    /// Its habits go with it to the next directory.
    fn step(&mut self, directory: InodeId, entry: &DirectoryEntry) {
        let last = self.last.replace((directory, entry.clone()));
        let Some((_, last)) = last.filter(|(same, _)| *same == directory) else { return };
        for (steps, order) in self.steps.iter_mut().zip(ORDERS) {
            *steps = match order(&last, entry) {
                Ordering::Less => steps.saturating_add(1),
                Ordering::Equal => *steps,
                Ordering::Greater => 0,
            };
        }
    }

    fn guess(&mut self, listing: &[DirectoryEntry], entry: &DirectoryEntry) -> Vec<Vec<u8>> {
        let best = self.steps.into_iter().zip(ORDERS).max_by_key(|(steps, _)| *steps);
        let Some((LEAST_STEPS.., order)) = best else { return Vec::new() };
        let files = if 2 * self.right >= self.guessed { self.files * 2 } else { self.files / 2 };
        self.files = files.clamp(LEAST_FILES, MOST_FILES);
        let follows = |it: &&DirectoryEntry| it.kind == libc::S_IFREG && order(entry, it).is_lt();
        let mut next: Vec<_> = listing.iter().filter(follows).collect();
        if next.len() > self.files {
            next.select_nth_unstable_by(self.files, |a, b| order(a, b));
            next.truncate(self.files);
        }
        next.sort_unstable_by(|a, b| order(a, b));
        (self.guessed, self.right) = (next.len(), 0);
        next.into_iter().map(|it| it.name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_fs::messages::ROOT;
    use std::collections::HashSet;

    /// Files whose three orders differ.
    fn listing(length: usize) -> Listing {
        let entry = |cookie: u64| {
            let (name, inode) =
                (format!("{:04}", cookie * 617 % 1009).into_bytes(), cookie * 389 % 1009);
            DirectoryEntry { name, cookie, inode, kind: libc::S_IFREG, entry: None, last: false }
        };
        Arc::new((1..).take(length).map(entry).collect())
    }

    /// Round trips for these of 1,000 files, and how many were fetched in vain.
    fn cost<'a>(opened: impl Iterator<Item = &'a DirectoryEntry>) -> (usize, usize) {
        let (mut walks, mut there, mut trips) = (Walks::default(), HashSet::new(), 0);
        walks.listed(ROOT, 0, &listing(600));
        walks.listed(ROOT, 500, &Arc::new(listing(1000)[500..].to_vec()));
        for entry in opened {
            let is_there = there.remove(&entry.name);
            let next = walks.opens(7, ROOT, entry.inode, is_there);
            assert!(next.len() <= MOST_FILES);
            there.extend(next);
            trips += usize::from(!is_there);
        }
        (trips, there.len())
    }

    #[test]
    fn each_order_is_followed() {
        for order in ORDERS {
            let mut all = listing(1000).to_vec();
            all.sort_by(order);
            assert_eq!(cost(all.iter()), (24, 0));
        }
    }

    #[test]
    fn little_is_fetched_for_who_picks_a_few_or_goes_backwards() {
        assert!(cost(listing(1000).iter().step_by(20)).1 <= 50 * LEAST_FILES);
        assert_eq!(cost(listing(1000).iter().rev()), (1000, 0));
    }

    #[test]
    fn a_directory_is_listed_once_in_a_while_and_a_large_one_later() {
        let mut walks = Walks::default();
        let mut listings = |now, size| -> Vec<_> {
            (1..5000)
                .filter_map(|miss| Some((miss, walks.missed(now, (ROOT, true), size, false)?)))
                .collect()
        };
        assert_eq!(listings(0, 4096), [(8, 512)]);
        assert_eq!(listings(COUNTED_FOR, 4096), []);
        assert_eq!(listings(COUNTED_FOR + 1, 1 << 20), [(2048, MAX_LISTED)]);
    }

    #[test]
    fn a_listing_that_has_paid_brings_the_next_one_sooner() {
        let mut walks = Walks::default();
        (0..LEAST_MISSES).for_each(|_| walks.name_wanted());
        let misses = |number| {
            (1..99).find(|_| {
                walks.missed(0, (InodeId { number, generation: 0 }, true), 4096, false).is_some()
            })
        };
        assert_eq!([2, 3].map(misses), [Some(2), Some(8)]);
    }

    #[test]
    fn listings_are_bounded() {
        let mut walks = Walks::default();
        walks.listed(ROOT, 0, &listing(MAX_LISTED + 1));
        assert_eq!(walks.entries, 0);
        for (length, entries) in [(MAX_LISTED, MAX_ENTRIES), (1, MAX_DIRECTORIES)] {
            let page = listing(length);
            (0..1000).for_each(|number| walks.listed(InodeId { number, generation: 0 }, 0, &page));
            assert_eq!(walks.entries, entries);
        }
    }
}
