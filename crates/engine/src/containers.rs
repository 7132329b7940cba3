//! Finds containers by name, id or `NODE/NAME`, and asks their homes.

use crate::Engine;
use crate::daemons::Daemon;
use dvs_api::client::Client;
use dvs_api::deploy::Successor;
use dvs_api::manage::{
    ContainerDetails, ContainerState, ManageRequest, ManageResponse, OUT_OF_MEMORY,
};
use dvs_api::protocol::{ProcessInfo, Request, Response};
use dvs_api::{Failure, names};
use dvs_daemon::spawn;
use dvs_store::record::Kept;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a command waits for another daemon when the one that it waited at has ended, and the pause
/// between two looks.
pub const AGAIN: Duration = Duration::from_secs(10);

const AGAIN_PAUSE: Duration = Duration::from_millis(20);

/// Asks a daemon about containers; the answer is of the managing kind, or plain.
///
/// # Errors
/// The daemon's failure.
pub fn ask(client: &Client, request: ManageRequest) -> Result<Option<ManageResponse>, Failure> {
    match client.ask(&Request::Manage(request))? {
        Response::Manage(response) => Ok(Some(response)),
        Response::Done => Ok(None),
        other => Err(client.unexpected(&other)),
    }
}

/// The containers of one daemon.
///
/// # Errors
/// The daemon's failure.
pub fn of_node(client: &Client, all: bool) -> Result<Vec<ContainerDetails>, Failure> {
    client.send(&Request::Manage(ManageRequest::List { all }), &[])?;
    let mut list = Vec::new();
    loop {
        match client.receive()?.0 {
            Response::Manage(ManageResponse::Details(details)) => list.push(*details),
            Response::Done => return Ok(list),
            other => return Err(client.unexpected(&other)),
        }
    }
}
fn kept_by(node: &str) -> String {
    format!("stored on node {node}, which is not running; start it: dvs node start --name {node}")
}

/// The processes of the containers whose home a daemon is, or of one of them.
///
/// # Errors
/// The daemon's failure.
pub fn processes(client: &Client, of: Option<String>) -> Result<Vec<ProcessInfo>, Failure> {
    match client.ask(&Request::Processes(of))? {
        Response::Processes(list) => Ok(list),
        other => Err(client.unexpected(&other)),
    }
}

impl Engine {
    /// Every daemon with its containers, and why others did not answer.
    pub fn containers_by_node(
        &self,
        all: bool,
    ) -> (Vec<(Client, Vec<ContainerDetails>)>, Vec<Failure>) {
        let folders = self.node_folders();
        spawn::ask_folders(&folders, |client| of_node(client, all))
    }

    /// The containers of all daemons.
    ///
    /// # Errors
    /// When one does not answer.
    pub fn all_local_containers(&self) -> Result<Vec<ContainerDetails>, Failure> {
        let (lists, failures) = self.containers_by_node(true);
        match failures.into_iter().next() {
            Some(failure) => Err(failure),
            None => Ok(lists.into_iter().flat_map(|(_, list)| list).collect()),
        }
    }

    /// The containers of all daemons that answer; the others are warned about.
    pub fn local_containers(&self, all: bool) -> Vec<ContainerDetails> {
        let (lists, failures) = self.containers_by_node(all);
        self.warn_of_all(&failures);
        let mut found: Vec<ContainerDetails> =
            lists.into_iter().flat_map(|(_, list)| list).collect();
        found.sort_by(|left, right| left.info.name.cmp(&right.info.name));
        found
    }

    /// The stopped containers that a clean-up of this host may remove.
    pub fn prunable_containers(&self) -> Vec<ContainerDetails> {
        let (lists, failures) = self.containers_by_node(true);
        self.warn_of_all(&failures);
        let mut all = Vec::from_iter(lists.into_iter().flat_map(|(_, list)| list));
        // One that is being replaced may have to run again.
        let successors = all.iter().filter_map(|it| Successor::of(&it.options));
        let replaced = Vec::from_iter(successors.map(|it| format!("{:016x}", it.predecessor)));
        let own = Vec::from_iter(self.local_daemons().iter().map(Daemon::name));
        // A fail-over brings a replicated container here unasked, or stops it, and a removal deletes all its copies.
        let has_ended_here = |it: &ContainerDetails| {
            it.info.nodes.iter().any(|node| own.contains(node))
                && it.error.as_deref().is_none_or(|it| it == OUT_OF_MEMORY)
        };
        all.retain(|it| {
            matches!(it.state, ContainerState::Exited | ContainerState::Created)
                && !replaced.iter().any(|id| it.has_id(id))
                && it.options.service_replica().is_none()
                && (!crate::copies::is_replicated(it) || has_ended_here(it))
        });
        all.sort_by(|left, right| left.info.name.cmp(&right.info.name));
        all
    }

    /// The daemon that is a container's home, and the container, by its name, its id or `NODE/NAME`.
    ///
    /// # Errors
    /// When there is no such container.
    pub fn find(&self, container: &str) -> Result<(Client, ContainerDetails), Failure> {
        if let Some((node, name)) = container.split_once('/') {
            return self.find_on(node, name);
        }
        names::check("container", container)?;
        // A name goes before an id.
        let found = self.find_by(|found| found.info.name == container).or_else(|unreached| {
            let is_number = container.bytes().all(|byte| byte.is_ascii_hexdigit());
            if is_number && unreached.is_none() { self.find_run(container) } else { Err(unreached) }
        });
        if matches!(found, Err(None))
            && let Some(home) = self.replicated_home(container)?
        {
            return self.find_on(&home, container);
        }
        found.map_err(|unreached| {
        let is_it = |kept: &Kept| kept.name == container || kept.id == container;
        unreached.unwrap_or_else(|| {
            Failure::new(match self.of_stopped_nodes().into_iter().find(is_it) {
                Some(Kept { node, .. }) => format!("container {container} is {}", kept_by(&node)),
                None if !self.other_members().is_empty() => format!(
                    "no container is called {container} on this host; for one on another host, write NODE/{container}; see: dvs ls -a --cluster"
                ),
                None => format!("no container is called {container}; see: dvs ls -a"),
            })
        })
    })
    }

    fn find_on(&self, node: &str, name: &str) -> Result<(Client, ContainerDetails), Failure> {
        let named = |failure| Failure::new(format!("{node}/{name}: {failure}"));
        names::check("node", node).and_then(|()| names::check("container", name)).map_err(named)?;
        let (client, list) =
            self.ask_daemon(&self.daemon(node), |client| of_node(client, true)).map_err(named)?;
        let matching =
            list.into_iter().filter(|found| found.info.name == name || found.has_id(name));
        match matching.max_by_key(|found| found.info.name == name) {
            Some(found) => Ok((client, found)),
            None => Err(Failure::new(format!(
                "no container is called {name} on node {node}; see: dvs ls -a --cluster"
            ))),
        }
    }

    /// Whether this host is known to have no container with this name or id.
    pub fn is_absent(&self, name: &str) -> bool {
        matches!(self.find_by(|found| found.info.name == name || found.has_id(name)), Err(None))
            && !self
                .of_stopped_nodes()
                .iter()
                .any(|stored| stored.name == name || stored.id == name)
    }

    /// The containers of all hosts that answer, named `NODE/NAME`.
    pub fn cluster_containers(&self, all: bool) -> Vec<ContainerDetails> {
        let (mut found, failures) =
            self.collect(&self.daemons(true), |client| of_node(client, all));
        self.warn_of_all(&failures);
        found.sort_by_key(|(node, _)| node.clone());
        for (node, container) in &mut found {
            container.info.name.insert_str(0, &format!("{node}/"));
        }
        found.into_iter().map(|(_, container)| container).collect()
    }

    /// The containers whose nodes do not run.
    fn of_stopped_nodes(&self) -> Vec<Kept> {
        let folders = &self.folders;
        let live = folders.live_nodes();
        let kept = dvs_store::record::kept(&folders.state)
            .inspect_err(|failure| self.warn(&failure.message));
        let mut kept = kept.unwrap_or_default();
        kept.retain(|kept| !live.iter().any(|folder| folder.ends_with(&kept.node)));
        kept
    }

    /// Says which containers no list has, since their nodes do not run.
    pub fn warn_of_stopped_nodes(&self) {
        let mut nodes: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for Kept { node, name, .. } in self.of_stopped_nodes() {
            nodes.entry(node).or_default().insert(name);
        }
        for (node, names) in nodes {
            let names = Vec::from_iter(names).join(", ");
            self.warn(&format!("not listed: {names}, {}", kept_by(&node)));
        }
    }

    /// The same by the number of its last run.
    ///
    /// # Errors
    /// When there is none: why a daemon did not answer, if one did not.
    pub fn find_run(&self, number: &str) -> Result<(Client, ContainerDetails), Option<Failure>> {
        self.find_by(|found| found.has_id(number))
    }

    fn find_by(
        &self,
        wanted: impl Fn(&ContainerDetails) -> bool,
    ) -> Result<(Client, ContainerDetails), Option<Failure>> {
        let (lists, failures) = self.containers_by_node(true);
        for (client, mut list) in lists {
            if let Some(index) = list.iter().position(&wanted) {
                return Ok((client, list.swap_remove(index)));
            }
        }
        Err(failures.into_iter().next())
    }

    /// The daemon that is a container's home.
    ///
    /// # Errors
    /// When there is no such container.
    pub fn home_of(&self, container: &str) -> Result<Client, Failure> {
        self.find(container).map(|(client, _)| client)
    }

    /// The daemon that a command waited at has ended. A detached container goes on with the next one, which comes
    /// within moments: a connection to that. `container` is brought up to date: another one may have its name by now.
    ///
    /// # Errors
    /// `failure`, when it is another one, or no daemon with this container has come.
    pub fn home_again(
        &self,
        client: &Client,
        container: &mut ContainerDetails,
        failure: Failure,
    ) -> Result<Client, Failure> {
        if let Some(place) = failure.moved_to() {
            let next;
            (next, *container) = self.find_moved(client, place)?;
            return Ok(next);
        }
        let until = Instant::now() + AGAIN;
        while client.is_gone() && Instant::now() < until {
            let known = &container.info;
            // Each run has another number.
            let is_it =
                |found: &ContainerDetails| found.info.id == known.id && !known.id.is_empty();
            let runs_anew = |found: &ContainerDetails| found.info.name == known.name;
            let again = match client.remote() {
                Some(node) => {
                    self.find_on(node, &known.id).or_else(|_| self.find_on(node, &known.name)).ok()
                }
                None => self
                    .find_by(|found| is_it(found) || runs_anew(found))
                    .ok()
                    .map(|any| self.find_by(is_it).unwrap_or(any)),
            };
            if let Some((next, found)) = again {
                *container = found;
                return Ok(next);
            }
            std::thread::sleep(AGAIN_PAUSE);
        }
        Err(failure)
    }

    /// Finds a container by the place that `client` has named with [`Failure::moved`].
    pub(crate) fn find_moved(
        &self,
        client: &Client,
        place: &str,
    ) -> Result<(Client, ContainerDetails), Failure> {
        match (place.split_once('/'), client.remote()) {
            // It may have moved again.
            (Some((node, name)), _) => {
                self.find_on(node, name).or_else(|it| self.find(name).or(Err(it)))
            }
            (None, Some(node)) => self.find_on(node, place),
            (None, None) => self.find(place),
        }
    }

    /// Asks a container's home what changes nothing; if it dies over it, the next daemon, once.
    ///
    /// # Errors
    /// The daemon's failure, or that there is no such container.
    pub fn ask_home<T>(
        &self,
        container: &str,
        ask: impl Fn(&Client) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (client, mut found) = self.find(container)?;
        ask(&client).or_else(|failure| ask(&self.home_again(&client, &mut found, failure)?))
    }
}
