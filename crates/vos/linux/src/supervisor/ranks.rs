//! Places the instances of a command (`--instances`) on the nodes of their ranks.

use super::{Personality, programs::ProgramRef};
use crate::image::ExecArguments;
use dvs_container::launch::MAX_STRINGS;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{TaskMemory, TaskStat};

/// The environment variable that holds an instance's rank, counted from 0.
pub const RANK_VARIABLE: &str = "DVS_RANK";

/// Which `execve` calls start instances, and where those go.
#[derive(Debug)]
pub(crate) struct Ranks {
    /// The program that starts the instances, by its pid outside.
    starter: u32,
    /// Whether its children become the instances. Otherwise it becomes the only one itself.
    forks: bool,
    nodes: Vec<u16>,
}

impl Personality {
    /// Places the instances that `starter`, which is still held, executes: rank after rank on `nodes`, round-robin.
    pub fn place_ranks(&self, starter: &ProgramRef, instances: u16, nodes: Vec<u16>) {
        self.ranks.get_or_init(|| Ranks { starter: starter.host_pid, forks: instances > 1, nodes });
    }

    /// The node of the instance that an `execve` starts, if it starts one.
    pub(super) fn node_of_rank(&self, call: &Notification) -> Option<u16> {
        let ranks = self.ranks.get()?;
        let starter = if ranks.forks { TaskStat::read(call.pid).ok()?.parent } else { call.pid };
        if starter != ranks.starter {
            return None;
        }
        let address = ExecArguments::of(call)?.environment;
        let environment = TaskMemory::new(call.pid).words(address, MAX_STRINGS).ok()?;
        let rank = environment
            .iter()
            .find_map(|entry| entry.strip_prefix(RANK_VARIABLE.as_bytes())?.strip_prefix(b"="))?;
        let rank: usize = std::str::from_utf8(rank).ok()?.parse().ok()?;
        ranks.nodes.get(rank.checked_rem(ranks.nodes.len())?).copied()
    }
}
