//! Decides which nodes a container has: on request, by following its cluster, or by its load.

use super::{Home, lock};
use crate::context::Cluster;
use dvs_api::manage::NewSize;
use dvs_api::protocol::{ContainerOptions, Failure};
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind};
use dvs_pm::elasticity::{Elasticity, Step, removal_order};
use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

/// How often the cluster or the load is sampled.
const TICK: Duration = Duration::from_secs(1);
/// Most ticks between two attempts to add a node that fails to join.
const MAX_BACKOFF: u32 = 64;

/// The state of resizing.
#[derive(Default)]
pub(super) struct Sizer {
    /// Held while nodes are added or removed.
    turn: Mutex<()>,
    /// Wakes the thread, which ends when this is dropped.
    waker: OnceLock<SyncSender<()>>,
}

impl Sizer {
    /// The nodes or the wanted size have changed.
    pub(super) fn wake(&self) {
        // A full channel wakes the thread as well.
        let _ = self.waker.get().map(|waker| waker.try_send(()));
    }
}

/// The size that a container's options ask for.
struct Wanted {
    /// The least and the most nodes. `None`: all that are eligible.
    range: Option<(usize, usize)>,
    on: Vec<String>,
}

impl Wanted {
    fn of(options: &ContainerOptions) -> Result<Wanted, Failure> {
        let Settings { max_nodes, on, .. } = Settings::of(options)?;
        let range = options.nodes.map(|min| (min.into(), max_nodes.unwrap_or(min).max(min).into()));
        Ok(Wanted { range, on })
    }

    fn is_fixed(&self) -> bool {
        self.range.is_some_and(|(min, max)| min == max)
    }

    fn allows(&self, name: &String) -> bool {
        self.on.is_empty() || self.on.contains(name)
    }
}

/// What the thread remembers between ticks.
struct History {
    load: Elasticity,
    /// For each node that failed to join: its last pause and what is left of it, in ticks.
    backoff: BTreeMap<u16, (u32, u32)>,
}

impl Home {
    /// `dvs update --nodes` and `--on`: returns when the container has the new size.
    ///
    /// # Errors
    /// It cannot change its nodes, too few are available, or a process cannot move. Its options then stay as they were.
    pub fn resize(&self, size: &NewSize) -> Result<(), Error> {
        let (cluster, _turn) = self.begin_resizing()?;
        let mut options = lock(&self.options).clone();
        size.apply(&mut options)?;
        let wanted = Wanted::of(&options)?;
        let eligible =
            cluster.eligible(&wanted.on).map_err(|it| ErrorKind::InvalidInput.wrap(it))?;
        let spare: Vec<_> =
            eligible.nodes.into_iter().filter(|it| !self.has_member(it.0)).collect();
        let (kept, excluded): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|(_, name)| wanted.allows(name));
        let available = kept.len() + spare.len();
        let count = wanted.range.map_or(available, |(min, max)| kept.len().clamp(min, max));
        if count > available {
            return Err(ErrorKind::Unavailable.error(format!(
                "{count} nodes were requested and {available} are available; {}",
                eligible.advice
            )));
        }
        // First, so that processes have somewhere to go.
        for node in spare.into_iter().take(count.saturating_sub(kept.len())) {
            self.add_node(cluster, node).map_err(|it| ErrorKind::Unavailable.wrap(it))?;
        }
        let mut obstacles = Vec::new();
        for (node, _) in excluded {
            obstacles.extend(self.leave(cluster, node));
        }
        if obstacles.is_empty() {
            obstacles = self.shrink_to(cluster, count);
        }
        if !obstacles.is_empty() {
            return Err(ErrorKind::Conflict.error(format!(
                "{}; stop these or wait for them, and try again",
                obstacles.join("; ")
            )));
        }
        size.apply(&mut lock(&self.options))?;
        self.sizer.wake();
        Ok(())
    }

    /// `dvs node drain --migrate`: removes a node. Returns a sentence for each thing that keeps the container there.
    pub fn vacate(&self, node: u16) -> Vec<String> {
        match self.begin_resizing() {
            Ok((cluster, _turn)) if self.others().contains(&node) => self.leave(cluster, node),
            Ok(_) => Vec::new(),
            Err(error) => vec![error.failure.message],
        }
    }

    fn begin_resizing(&self) -> Result<(&dyn Cluster, MutexGuard<'_, ()>), Error> {
        let name = self.name();
        let refusal =
            |why: String| Err(ErrorKind::Conflict.error(format!("container {name} {why}")));
        let Some(cluster) = self.growable() else {
            return refusal(if self.host.config().session.is_some() {
                "runs on temporary nodes and cannot be resized; start persistent ones first: dvs node start".into()
            } else {
                "was created in one-node mode and cannot grow; start it with --nodes 1:MAX".into()
            });
        };
        let turn = lock(&self.sizer.turn);
        if self.is_frozen() {
            return refusal(format!("is paused; first: dvs unpause {name}"));
        }
        if self.first.get().is_none() || lock(&self.ended).is_some() {
            return refusal("is starting or stopping; see: dvs ls".into());
        }
        Ok((cluster, turn))
    }

    fn growable(&self) -> Option<&dyn Cluster> {
        self.host.cluster().filter(|_| self.description.founders.is_some())
    }

    /// Removes the least busy nodes that can be emptied. Returns the obstacles if too many remain.
    fn shrink_to(&self, cluster: &dyn Cluster, count: usize) -> Vec<String> {
        let mut obstacles = Vec::new();
        let mut order = removal_order(self.host.node(), &self.manager.loads()).into_iter();
        while self.members().len() > count {
            let Some(node) = order.next() else { return obstacles };
            obstacles.extend(self.leave(cluster, node));
        }
        Vec::new()
    }

    fn leave(&self, cluster: &dyn Cluster, node: u16) -> Vec<String> {
        let obstacles = self.remove_node(cluster, node).err().unwrap_or_default();
        let (name, node) = (self.name(), self.name_of(node));
        obstacles
            .iter()
            .map(|why| format!("container {name} cannot leave node {node}: {why}"))
            .collect()
    }

    /// Starts the thread that follows the cluster or the load, if the container can grow.
    pub(super) fn start_sizer(self: &Arc<Self>) {
        if self.growable().is_none() {
            return;
        }
        let (home, (waker, woken)) = (Arc::downgrade(self), sync_channel(1));
        self.sizer.waker.get_or_init(|| waker);
        let mut history =
            History { load: Elasticity::new(self.host.node()), backoff: BTreeMap::new() };
        // Tests shorten the half minute that a container waits before it shrinks.
        let millis = std::env::var("DVS_TEST_TICK_MS").ok().and_then(|it| it.parse().ok());
        let tick = millis.map_or(TICK, Duration::from_millis);
        let run = move || {
            let mut pause = tick;
            while woken.recv_timeout(pause) != Err(RecvTimeoutError::Disconnected) {
                let Some(home) = home.upgrade().filter(|it| lock(&it.ended).is_none()) else {
                    return;
                };
                pause = if home.adjust(&mut history) { tick } else { Duration::MAX };
            }
        };
        if let Err(error) = std::thread::Builder::new().name("sizer".into()).spawn(run) {
            log::warn!("container {} keeps its size: no thread: {error}", self.name());
        }
    }

    /// One tick. Returns false if the size is fixed.
    fn adjust(&self, history: &mut History) -> bool {
        let Ok((cluster, _turn)) = self.begin_resizing() else { return true };
        self.publish_members(cluster);
        let wanted = Wanted::of(&lock(&self.options)).ok();
        let Some(wanted) = wanted.filter(|it| !it.is_fixed()) else { return false };
        history.backoff.values_mut().for_each(|(_, left)| *left = left.saturating_sub(1));
        match wanted.range.map(|range| history.load.sample(range, &self.manager.loads())) {
            None => self.grow(cluster, &wanted, usize::MAX, history),
            Some(Some(Step::Grow)) => self.grow(cluster, &wanted, 1, history),
            Some(Some(Step::Shrink(node))) => {
                self.leave(cluster, node).iter().for_each(|why| log::info!("{why}"));
            }
            Some(None) => {}
        }
        true
    }

    /// Adds up to `most` of the eligible nodes.
    fn grow(&self, cluster: &dyn Cluster, wanted: &Wanted, most: usize, history: &mut History) {
        let Ok(mut spare) = cluster.eligible(&wanted.on).map(|it| it.nodes) else { return };
        history.backoff.retain(|node, _| spare.iter().any(|it| it.0 == *node));
        let waits = |node: &u16| history.backoff.get(node).is_some_and(|(_, left)| *left > 0);
        spare.retain(|(node, _)| !self.has_member(*node) && !waits(node));
        for (node, name) in spare.into_iter().take(most) {
            let last = history.backoff.remove(&node).map_or(1, |(pause, _)| pause);
            if let Err(failure) = self.add_node(cluster, (node, name)) {
                log::warn!("{failure}");
                let pause = (2 * last).min(MAX_BACKOFF);
                history.backoff.insert(node, (pause, pause));
            }
        }
    }
}
