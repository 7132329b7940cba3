//! Drops all pages of a file while programs keep faulting them in.
//!
//! The kernel unmaps the pages, writes the dirty ones back and drops them. It waits for locked pages, and a page is
//! locked until its read is answered. So a sweep pauses new reads, and proceeds in rounds:
//! - A round skips the ranges of paused reads, which have no valid pages.
//! - A read that arrives during a round and blocks it is served after a short pause. The next round covers its range.

use super::{Fill, Locked, PageCache, Pages, Token};
use crate::client::Client;
use dvs_fs::messages::InodeId;
use std::time::Duration;

/// The pause of a read within the ranges of the first round. Each further round adds as much.
const PAUSE: Duration = Duration::from_millis(1);
/// Other reads pause so many times as long. They can block a round indirectly, by delaying requests in the kernel.
const INDIRECT_FACTOR: u32 = 100;
/// Most rounds that serve reads. Later reads fail after their pause, and their programs get `SIGBUS`.
pub(super) const MAX_ROUNDS: u32 = 200;

/// What happens to a request that would fill pages during a sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Wait at most so long, then ask again.
    Pause(Duration),
    Serve,
    Fail,
}

/// The progress of one sweep. Pure.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    pub(super) round: u32,
    /// What the kernel is dropping.
    current: Vec<Pages>,
    /// What may be cached after that.
    next: Vec<Pages>,
}

impl Pages {
    fn overlaps(&self, other: &Pages) -> bool {
        self.cache == other.cache
            && self.range.start < other.range.end
            && other.range.start < self.range.end
    }

    fn without(self, hole: &Pages) -> Vec<Pages> {
        if !self.overlaps(hole) {
            return vec![self];
        }
        let ranges = [self.range.start..hole.range.start, hole.range.end..self.range.end];
        let rest = ranges.into_iter().filter(|range| !range.is_empty());
        rest.map(|range| Pages { cache: self.cache, range }).collect()
    }
}

impl Sweep {
    pub(super) fn admit(&mut self, pages: &Pages, paused_for: Duration) -> Verdict {
        let is_blocking = self.current.iter().any(|it| it.overlaps(pages));
        let pause = PAUSE * self.round.max(1) * if is_blocking { 1 } else { INDIRECT_FACTOR };
        match pause.checked_sub(paused_for) {
            Some(rest) => Verdict::Pause(rest),
            None if self.round > MAX_ROUNDS => Verdict::Fail,
            None => {
                self.next.push(pages.clone());
                Verdict::Serve
            }
        }
    }

    /// Starts a round and returns its ranges. Without any, the sweep is complete.
    fn next_round(&mut self, paused_reads: &[Pages]) -> Vec<Pages> {
        self.round += 1;
        self.current = paused_reads.iter().fold(std::mem::take(&mut self.next), |all, hole| {
            all.into_iter().flat_map(|pages| pages.without(hole)).collect()
        });
        self.current.clone()
    }
}

impl Client {
    /// Drops the file's pages and tells the server. Only the token's owner has pages, if there is one.
    pub(super) fn sweep<'a>(&'a self, mut state: Locked<'a>, inode: InodeId) {
        let mapped = &self.mapped;
        let owner = state.files.get(&inode).and_then(|file| file.owner);
        let caches = owner.map_or_else(|| self.page_caches(inode), |owner| vec![owner]);
        let next = caches.into_iter().map(|cache| Pages { cache, range: 0..u64::MAX }).collect();
        mapped.set(&mut state, inode, Token::Sweeping(Sweep { next, ..Sweep::default() }));
        loop {
            state = mapped.wait_while(state, |it| it.fills(inode).next().is_some());
            let reads = state.accesses.iter().filter(|it| it.inode == inode);
            let reads = reads.filter(|it| it.fill == Some(Fill::Read));
            let paused: Vec<Pages> = reads.map(|it| it.pages.clone()).collect();
            let round = match state.files.get_mut(&inode).map(|file| &mut file.token) {
                Some(Token::Sweeping(sweep)) => sweep.next_round(&paused),
                _ => Vec::new(),
            };
            if round.is_empty() {
                break;
            }
            mapped.notify(&state);
            drop(state);
            for Pages { cache, range } in round {
                self.invalidator(cache.mount).inspect(|it| it.drop_pages(inode, cache.node, range));
            }
            state = mapped.lock();
        }
        mapped.set(&mut state, inode, Token::Returning);
        let is_mapped = state.files.get(&inode).is_some_and(|file| file.opens > 0);
        drop(state);
        self.invalidators().iter().for_each(|kernel| kernel.all_pages_dropped(inode));
        self.return_token(inode);
        if is_mapped && owner.is_some() {
            self.invalidators().iter().for_each(|kernel| kernel.pages_taken());
        }
    }

    fn page_caches(&self, inode: InodeId) -> Vec<PageCache> {
        let mut caches = Vec::new();
        for (mount, kernel) in self.numbered_invalidators() {
            caches.extend(
                kernel.page_caches(inode).into_iter().map(|node| PageCache { mount, node }),
            );
        }
        caches
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    fn pages(node: u64, range: Range<u64>) -> Pages {
        Pages { cache: PageCache { mount: 0, node }, range }
    }

    #[test]
    fn a_round_skips_paused_reads_and_the_next_covers_served_ones() {
        let mut sweep = Sweep { next: vec![pages(1, 0..90)], ..Sweep::default() };
        let paused = [pages(1, 0..10), pages(1, 40..50), pages(2, 0..90)];
        assert_eq!(sweep.next_round(&paused), [pages(1, 10..40), pages(1, 50..90)]);
        assert_eq!(sweep.admit(&pages(1, 20..30), Duration::ZERO), Verdict::Pause(PAUSE));
        assert_eq!(sweep.admit(&pages(1, 20..30), 2 * PAUSE), Verdict::Serve);
        assert!(matches!(sweep.admit(&paused[1], 2 * PAUSE), Verdict::Pause(_)));
        assert_eq!(sweep.next_round(&paused), [pages(1, 20..30)]);
        assert_eq!(sweep.admit(&paused[1], Duration::MAX), Verdict::Serve);
        assert_eq!(sweep.next_round(&[]), [pages(1, 40..50)]);
        assert_eq!(sweep.next_round(&[]), []);
    }
}
