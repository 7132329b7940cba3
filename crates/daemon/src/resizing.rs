//! The daemon's side of `dvs update --nodes` and `dvs node drain --migrate`. The container's home does the work.

use crate::state::{Host, Served};
use dvs_api::manage::NewSize;
use dvs_api::protocol::Failure;
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind};
use dvs_cluster::messages::{Answer, Call};
use std::time::Duration;

/// How long it may take to copy the memory of all processes on a node.
pub(crate) const RESIZE_TIMEOUT: Duration = Duration::from_secs(3600);

impl Host {
    /// Changes the nodes of a container: now if it runs, and at its next starts.
    pub(crate) fn resize(&self, name: &str, size: &NewSize) -> Result<(), Error> {
        let invalid = |failure| ErrorKind::InvalidInput.wrap(failure);
        let entry = self.detached().get(name);
        if let Some(entry) = &entry {
            if entry.is_replicated() && size.on.is_some() {
                return Err(ErrorKind::Conflict.error(format!("--on: the hosts that may hold copies of {name} are fixed; create it again, or drain a host")));
            }
            let (mut options, _) = entry.options();
            size.apply(&mut options).map_err(invalid)?;
            self.eligible(&Settings::of(&options)?.on).map_err(invalid)?;
        }
        let apply = || match self.home(name) {
            Ok(Served::Here(home)) => Ok(home.resize(size)?),
            Ok(Served::Shim(remote)) => Ok(remote.resize(size)?),
            Err(error) if entry.is_none() => Err(error),
            Err(_) => Ok(()),
        };
        match &entry {
            Some(entry) => entry.update(|options, _| size.apply(options), apply),
            None => apply(),
        }?;
        self.record_event("update", name, Vec::new());
        Ok(())
    }

    /// Moves all containers off a node. Returns a sentence for each thing that stays there.
    pub(crate) fn evacuate(self: &std::sync::Arc<Self>, node: u16) -> Result<Vec<String>, Failure> {
        if node != self.node() {
            return self.ask_to_move(node, &Call::Evacuate);
        }
        self.await_replacements();
        let own = &self.config().name;
        let at_home = |home: Served| {
            let (name, why) = (home.name(), self.move_away(&home.name()).err()?);
            Some(format!("container {name} cannot leave node {own}, which is its home: {why}"))
        };
        let is_plain =
            |home: &Served| home.facts().is_none_or(|it| it.options.service_replica().is_none());
        let mut obstacles: Vec<String> =
            self.running().into_iter().filter(is_plain).filter_map(at_home).collect();
        obstacles.extend(self.await_eviction());
        for part in self.shims().parts() {
            let stays = |why| format!("container {} cannot leave node {own}: {why}", part.name());
            let answer = self.ask_to_move(part.home(), &Call::Vacate(part.id()));
            obstacles.extend(answer.unwrap_or_else(|failure| vec![stays(failure)]));
        }
        if obstacles.is_empty() {
            obstacles = self.move_copies_away()?;
        }
        Ok(obstacles)
    }

    /// Moves a container's home to the first node that accepts it. Nodes with its copies come first.
    pub(crate) fn move_away(self: &std::sync::Arc<Self>, name: &str) -> Result<(), Error> {
        let stop = || {
            ErrorKind::Conflict
                .error(format!("it runs in the foreground; stop it: dvs stop {name}"))
        };
        let (entry, catalog) =
            (self.detached().get(name).ok_or_else(stop)?, self.replication.catalog());
        let mut eligible = self.eligible(&Settings::of(&entry.options().0)?.on)?;
        eligible.nodes.retain(|(node, _)| *node != self.node());
        eligible.nodes.sort_by_key(|(node, _)| {
            (
                !catalog.get(entry.id()).is_ok_and(|it| it.in_sync.contains(node)),
                node.wrapping_sub(self.node()),
            )
        });
        let mut refusal =
            ErrorKind::Unavailable.error(format!("no other node takes work; {}", eligible.advice));
        for (_, node) in eligible.nodes {
            match self.move_home(name, &node, false) {
                Err(error) if error.kind == ErrorKind::Unavailable => refusal = error,
                moved => return moved.map(drop),
            }
        }
        Err(refusal)
    }

    /// Moves a container whose home is here off a node; see [`Host::evacuate`].
    pub(crate) fn vacate(&self, container: u64, node: u16) -> Result<Vec<String>, Failure> {
        let remote = self.shims().get(container).filter(|it| it.home() == self.node());
        remote.map_or(Ok(Vec::new()), |remote| remote.vacate(node))
    }

    fn ask_to_move(&self, node: u16, call: &Call) -> Result<Vec<String>, Failure> {
        match self.ask_all(&[node], RESIZE_TIMEOUT, || call.clone()).wait().pop() {
            Some((_, Ok(Answer::Obstacles(obstacles)))) => Ok(obstacles),
            Some((_, other)) => Err(self.failure(node, &other)),
            None => Ok(Vec::new()),
        }
    }
}
