//! Marks the home's changes ahead of time, with few syncs.
//!
//! Every change gets an exact mark. That mark needs no sync of its own if a durable *intent* covers it:
//!
//! - New names share one intent for their directory. A backup marks a name before it creates it, so a name whose mark
//!   the home has lost is either marked on the backup or missing there.
//! - When syncs take too much of the writers' time, one intent covers the tree that most of them were for.

use super::log::DirtyLog;
use super::regions::{Region, Regions};
use crate::folder::{ancestors, split};
use std::collections::BTreeMap;
use std::io::Result;
use std::time::{Duration, Instant};

/// Syncs may take `BUDGET` of each `WINDOW`, and there may be `MIN_SYNCS` of them however slow the disk is.
const WINDOW: Duration = Duration::from_secs(1);
const BUDGET: Duration = Duration::from_millis(200);
const MIN_SYNCS: usize = 16;

/// The marks and intents since the last checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Marker {
    pub(crate) marked: Regions,
    intents: Regions,
    /// The start of the window, and the path and duration of each sync in it.
    window: Option<Instant>,
    syncs: Vec<(Vec<u8>, Duration)>,
}

impl Marker {
    /// Makes sure that a change in this region will be found after a power cut. `is_new`: the path does not exist.
    pub(crate) fn mark(
        &mut self,
        log: &DirtyLog,
        path: &[u8],
        region: Region,
        is_new: bool,
    ) -> Result<()> {
        log.mark(path, region)?;
        let (needed, kind) = if is_new { (split(path).0, Region::Entries) } else { (path, region) };
        if !self.intents.covers(needed, kind) {
            let began = Instant::now();
            let intent = match self.busiest_tree(began) {
                Some(tree) => vec![(tree, Region::Tree)],
                None => Vec::new(),
            };
            let intents =
                Vec::from_iter(intent.into_iter().chain(is_new.then(|| (needed.to_vec(), kind))));
            intents.iter().try_for_each(|(path, region)| log.intend(path, *region))?;
            log.sync()?;
            intents.iter().for_each(|(path, region)| self.intents.add(path, *region));
            self.syncs.push((needed.to_vec(), began.elapsed()));
        }
        self.marked.add(path, region);
        Ok(())
    }

    /// If the budget is spent: the deepest tree that contains most of the window's syncs.
    fn busiest_tree(&mut self, now: Instant) -> Option<Vec<u8>> {
        let spent: Duration = self.syncs.iter().map(|it| it.1).sum();
        let is_spent = spent > BUDGET && self.syncs.len() >= MIN_SYNCS;
        if !is_spent && self.window.is_some_and(|start| now - start < WINDOW.max(2 * spent)) {
            return None;
        }
        self.window = Some(now);
        let (syncs, mut counts) =
            (std::mem::take(&mut self.syncs), BTreeMap::<&[u8], usize>::new());
        for (path, _) in syncs.iter().filter(|_| is_spent) {
            ancestors(path)
                .chain([path.as_slice()])
                .for_each(|it| *counts.entry(it).or_default() += 1);
        }
        let busy = counts.into_iter().filter(|(_, count)| 2 * count > syncs.len());
        busy.map(|(path, _)| path).max_by_key(|path| path.len()).map(<[u8]>::to_vec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_syncs_widen_the_intent_to_the_busiest_tree() {
        let (mut marker, now) = (Marker::default(), Instant::now());
        let mut fill = |each: u64| {
            let paths =
                (0..20).map(|it| if it < 15 { format!("a/b/{it}") } else { format!("c/{it}") });
            marker.window = Some(now);
            marker.syncs = paths.map(|it| (it.into_bytes(), Duration::from_millis(each))).collect();
            marker.busiest_tree(now)
        };
        assert_eq!(fill(1), None);
        assert_eq!(fill(20), Some(b"a/b".to_vec()));
    }
}
