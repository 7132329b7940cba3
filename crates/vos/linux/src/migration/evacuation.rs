//! Empties a node, so that its loss ends nothing.
//!
//! Each process of the node belongs to a tree whose root is a placed program or an orphan. The tree first gathers
//! its descendants from other nodes, which removes their ghosts. A placed program then returns to its own ghost. An
//! orphan moves to the node that holds its streams, or to the home.

use super::jobs::{Job, Leaving};
use super::sandbox::Container;
use super::source::Route;
use super::{MigrationRequest, Refusal};
use crate::Personality;
use crate::messages::{Answer, Request, encode};
use crate::supervisor::DEADLINE;
use dvs_checkpoint::Dumper;
use dvs_sys::task::{self, TaskStat};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often a node is searched for trees. Its processes may fork and end while others move.
const MAX_ROUNDS: u32 = 6;
/// The pause before the first repetition. Each later one is longer by as much.
const PAUSE: Duration = Duration::from_millis(50);

/// The outcome for one tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evacuated {
    /// The pid of its root.
    pub pid: u32,
    /// The root's process name.
    pub name: String,
    /// The node that it moved to, or why it stays.
    pub result: Result<u16, String>,
}

impl Personality {
    /// Moves all processes off another node, which must take no new programs meanwhile.
    ///
    /// Returns the trees that moved and those that remain, or `None` if the node does not answer.
    pub fn evacuate(self: &Arc<Self>, node: u16) -> Option<Vec<Evacuated>> {
        let (mut moved, mut reasons) = (Vec::new(), BTreeMap::new());
        for round in 0..MAX_ROUNDS {
            let roots = self.roots_of(node)?;
            if roots.is_empty() {
                return Some(moved);
            }
            std::thread::sleep(PAUSE * round);
            for (pid, name) in roots {
                let request = MigrationRequest::Evacuate { pid, home: self.config.node };
                let status = self.run_on(node, request);
                match status.outcome {
                    Some(Ok(())) => moved.push(Evacuated { pid, name, result: Ok(status.to) }),
                    Some(Err(Refusal::Unsupported(reason) | Refusal::Failed(reason))) => {
                        reasons.insert(pid, reason);
                    }
                    _ => {}
                }
            }
        }
        let left = self.roots_of(node)?.into_iter().map(|(pid, name)| {
            let reason = reasons.remove(&pid).unwrap_or_else(|| "it has just started".into());
            Evacuated { pid, name, result: Err(reason) }
        });
        Some(moved.into_iter().chain(left).collect())
    }

    pub(super) fn roots_of(&self, node: u16) -> Option<Vec<(u32, String)>> {
        match self.ask(node, encode(&Request::Roots).ok()?, DEADLINE) {
            Ok(Answer::Roots(roots)) => Some(roots),
            _ => None,
        }
    }

    /// The pids and names of this node's processes whose parents are not programs of this node.
    pub(crate) fn roots(&self) -> Vec<(u32, String)> {
        let root = |(process, pid): (u32, u32)| {
            let stat = TaskStat::read(process).ok()?;
            let is_root = [self.init, self.launcher.process()].contains(&stat.parent);
            let lives = stat.state != b'Z' || stat.threads > 1;
            let name = task::text(process, "comm").ok()?;
            (is_root && lives && pid != 1 && !self.is_placeholder(pid, process))
                .then(|| (pid, name.trim_ascii_end().escape_ascii().to_string()))
        };
        self.launcher.processes().into_iter().filter_map(root).collect()
    }

    /// Moves the tree of a root off this node.
    pub(super) fn evacuate_tree(
        self: &Arc<Self>,
        job: &Job,
        pid: u32,
        home: u16,
    ) -> Result<(), Refusal> {
        let process = self.process_of(pid).map_err(|_| Refusal::NoProcess)?;
        self.check_tmpfs(process)?;
        let body = self.bodies.lock().unwrap().by_pid(pid).map(|body| body.key);
        let (route, to) = match body {
            Some(key) => (Route::Return(key), key.home),
            None => {
                let _leaving = Leaving::new(self, process)?;
                self.gather(job, process)?;
                (Route::Orphan, self.origin_of_streams(process).unwrap_or(home))
            }
        };
        job.update(|status| status.to = to);
        self.run_attempts(job, process, route, to, true)
    }

    /// The node that holds the originals of a tree's stand-ins.
    fn origin_of_streams(&self, root: u32) -> Option<u16> {
        let (container, carrier) = (Container::new(self).ok()?, self.carrier().ok()?);
        let (_, files) = Dumper::new(&container, root, true).ok()?.check().ok()?;
        files.iter().find_map(|file| Some(carrier.origin_of(&file.fd)?.0))
    }
}
