//! Pid blocks: which node a pid belongs to, and keeping this node's new pids in its own block.
//!
//! Forks and new threads are not seen, so the kernel's counter is looked at now and then, and set back to the
//! beginning of the block when it has passed the middle. The kernel skips the pids that are still in use.

use super::Personality;
use dvs_pm::blocks::Block;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Pids a millisecond that a node can use without leaving its block between two looks,
const FASTEST: u32 = 200;
/// unless the block is so short that these would follow each other sooner than this.
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
/// Reading the counter takes a process in the container. So it is done when the host has made enough tasks, and after
/// this time: forks that fail use pids up, too.
const UNASKED: Duration = Duration::from_secs(30);

/// Tasks that the host has made since its boot (`proc_stat(5)`).
fn tasks_made() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    text.lines().find_map(|line| line.strip_prefix("processes "))?.parse().ok()
}

impl Personality {
    /// A block is leased to a node (this one or another).
    pub fn block_leased(&self, block: Block, node: u16) {
        self.blocks.lock().unwrap().note(block, node);
        self.blocks_changed.notify_all();
    }

    /// The other node to which a pid is leased.
    pub(crate) fn foreign_owner(&self, pid: u32) -> Option<u16> {
        if pid == 1 {
            return self.init_node();
        }
        let owner =
            self.migrations.relocated_to(pid).or_else(|| self.blocks.lock().unwrap().owner(pid));
        owner.filter(|node| *node != self.config.node)
    }

    /// A thread's work until the personality stops.
    pub(super) fn keep_pids(self: &Arc<Self>) {
        let (mut asked, mut made_then) = (Instant::now(), tasks_made());
        while let Some(block) = self.until_next_look() {
            let made = tasks_made();
            let is_few =
                |(now, then): (u64, u64)| now.wrapping_sub(then) < (block.length / 8).into();
            if made.zip(made_then).is_some_and(is_few) && asked.elapsed() < UNASKED {
                continue;
            }
            // Where that fails the next look tries again.
            if self.go_round(block).is_ok() {
                (asked, made_then) = (Instant::now(), made);
            }
        }
    }

    /// Waits, and returns this node's block; `None`: the personality stops.
    fn until_next_look(&self) -> Option<Block> {
        let (here, changed) = (self.config.node, &self.blocks_changed);
        let blocks = self.blocks.lock().unwrap();
        let blocks = changed
            .wait_while(blocks, |it| it.of_node(here).is_none() && !self.is_stopped())
            .unwrap();
        let block = blocks.of_node(here)?;
        // Half of it may be used, and an eighth more unasked.
        let pause = Duration::from_millis((block.length / 8 * 3 / FASTEST).into());
        drop(changed.wait_timeout_while(blocks, pause.max(SHORTEST_PAUSE), |_| !self.is_stopped()));
        (!self.is_stopped()).then_some(block)
    }

    fn go_round(&self, block: Block) -> Result<(), i32> {
        let _counter = self.migrations.pid_counter();
        let next = self.launcher.last_pid()?.saturating_add(1);
        if !block.contains(next) {
            log::error!(
                "new pids have left {block:?}, up to {next}: signals to them can go astray"
            );
        }
        let pids = block.first..block.end();
        let Some(start) = restart_at(pids.clone(), next, self.migrations.relocated_in(pids)) else {
            return Ok(());
        };
        self.migrations.has_reset_counter.store(true, Ordering::Relaxed);
        self.launcher.aim_pids(start)
    }

    /// Keeps the counter away from pids that were just relocated. Until it is first reset, they are all behind it.
    pub(crate) fn avoid_relocated_pids(&self) {
        let block = self.blocks.lock().unwrap().of_node(self.config.node);
        if let Some(block) =
            block.filter(|_| self.migrations.has_reset_counter.load(Ordering::Relaxed))
            && let Err(errno) = self.go_round(block)
        {
            log::warn!("the pid counter cannot be set (errno {errno})");
        }
    }
}

/// Where the counter goes on, if less than half of the block's longest free range lies before it.
///
/// The kernel does not know that the `relocated` pids are still in use, so it must not reach one.
fn restart_at(block: Range<u32>, next: u32, mut relocated: Vec<u32>) -> Option<u32> {
    relocated.sort_unstable();
    let starts = [block.start].into_iter().chain(relocated.iter().map(|pid| pid + 1));
    let free = Vec::from_iter(
        starts.zip(relocated.iter().chain([&block.end])).map(|(start, end)| start..*end),
    );
    let longest = free.iter().max_by_key(|range| range.len())?;
    let room = free.iter().find(|range| range.contains(&next)).map_or(0, |range| range.end - next);
    (room as usize <= longest.len() / 2).then_some(longest.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counter_restarts_before_it_can_reach_a_relocated_pid() {
        assert_eq!(
            [149, 150, 200].map(|next| restart_at(100..200, next, vec![])),
            [None, Some(100), Some(100)]
        );
        assert_eq!(
            [105, 110, 111].map(|next| restart_at(100..200, next, vec![110])),
            [Some(111), Some(111), None]
        );
        assert_eq!(
            [129, 130].map(|next| restart_at(100..200, next, vec![190, 160])),
            [None, Some(100)]
        );
    }
}
