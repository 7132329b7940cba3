//! Notices out-of-memory kills on all nodes of a container.

use super::{Home, USAGE_PATIENCE, lock};
use crate::messages::{Answer, Call, PartStatistics};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

/// How often the nodes are asked while a container with a memory limit runs.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The polling thread, and the kills that were reported for each node.
pub(super) struct Monitor {
    thread: Once,
    reported: Mutex<BTreeMap<u16, u64>>,
}

impl Default for Monitor {
    fn default() -> Monitor {
        Monitor { thread: Once::new(), reported: Mutex::default() }
    }
}

impl Home {
    /// Starts polling if the container has a memory limit. A killed worker need not end its container.
    pub(super) fn monitor_oom_kills(self: &Arc<Self>) {
        if lock(&self.options).memory.or(self.description.resources.total_memory).is_none() {
            return;
        }
        let home = Arc::downgrade(self);
        let poll = move || loop {
            std::thread::sleep(POLL_INTERVAL);
            let Some(home) = home.upgrade().filter(|it| lock(&it.ended).is_none()) else { return };
            home.poll_oom_kills();
        };
        self.oom.thread.call_once(|| {
            if let Err(error) = std::thread::Builder::new().name("oom".into()).spawn(poll) {
                log::warn!("no thread to watch for out-of-memory kills: {error}");
            }
        });
    }

    fn poll_oom_kills(&self) {
        self.count_oom_kills(self.host.node(), self.part.oom_kills());
        let others: Vec<u16> = self.others().iter().copied().collect();
        for (node, answer) in
            self.host.ask_all(&others, USAGE_PATIENCE, || Call::OomKills { dc: self.id() }).wait()
        {
            if let Ok(Answer::OomKills(kills)) = answer {
                self.count_oom_kills(node, kills);
            }
        }
    }

    /// Reports the final counts when the container ends.
    pub(super) fn report_oom_kills(&self, parts: &BTreeMap<u16, PartStatistics>) {
        let flag = match (lock(&self.options).memory, self.description.resources.total_memory) {
            (_, None) => "--memory",
            (None, Some(_)) => "--total-memory",
            (Some(_), Some(_)) => "--memory or --total-memory",
        };
        for (node, part) in parts.iter().filter(|(_, part)| part.starved > 0) {
            self.count_oom_kills(*node, part.starved);
            (self.notify)(format!(
                "node {}: the container had used up its memory there, so the kernel killed {} of its processes (137); give more with {flag}",
                self.name_of(*node),
                part.starved
            ));
        }
    }

    /// Starts a node's count anew, because it has a new part.
    pub(super) fn reset_oom_kills(&self, node: u16) {
        lock(&self.oom.reported).remove(&node);
    }

    fn count_oom_kills(&self, node: u16, kills: u64) {
        let mut reported = lock(&self.oom.reported);
        let reported = reported.entry(node).or_default();
        if kills > *reported {
            *reported = kills;
            self.host.report_oom_kill(&self.name());
        }
    }
}
