//! Finds containers by Docker's names and ids, and sends requests to their homes.

pub(crate) mod archive;
pub(crate) mod attach;
pub(crate) mod create;
pub(crate) mod exec;
pub(crate) mod inspect;
pub(crate) mod labels;
pub(crate) mod lifecycle;
pub(crate) mod list;
pub(crate) mod logs;
mod mounts;
pub(crate) mod program;
mod spec;
pub(crate) mod stats;
pub(crate) mod wait;

use crate::http::{Problem, Result};
use crate::{Api, long_id};
use dvs_api::client::Client;
use dvs_api::manage::{ContainerDetails, ContainerState, ManageRequest};
use dvs_api::protocol::{NetworkOption, Request, Response, ShareOption};
use dvs_api::service::Labels;
use dvs_api::settings::Settings;
use dvs_engine::copies::is_replicated;
use serde_json::Value;
use std::path::PathBuf;

/// The reserved label with the JSON of the request that created a container, for `inspect`. Its name has the version.
const REQUEST_LABEL: &str = "=docker-1";

/// The field that is added to that JSON for [`Container::created`].
const CREATED: &str = "Created";

/// Extends an id of DVS to Docker's length.
pub(crate) fn long_id_of(id: &str) -> String {
    format!("{id:0>16}{:.48}", long_id(id))
}

pub(crate) struct Container {
    /// 64 digits, which begin with its stable id.
    pub(crate) id: String,
    pub(crate) details: ContainerDetails,
}

impl Container {
    fn new(details: ContainerDetails) -> Container {
        Container { id: long_id_of(details.stable_id().unwrap_or(&details.info.id)), details }
    }

    pub(crate) fn name(&self) -> &str {
        &self.details.info.name
    }

    /// What requests call it. Unlike its name, this cannot come to mean another container.
    fn key(&self) -> String {
        self.details.stable_id().unwrap_or(self.name()).to_owned()
    }

    /// As in Docker, a paused or restarting container counts as running.
    pub(crate) fn is_running(&self) -> bool {
        !matches!(self.details.state, ContainerState::Created | ContainerState::Exited)
    }

    fn has_terminal(&self) -> bool {
        self.details.program.as_ref().is_some_and(|it| it.terminal.is_some())
    }

    pub(crate) fn labels(&self) -> Labels {
        self.details.options.user_labels().cloned().collect()
    }

    fn settings(&self) -> Settings {
        Settings::of(&self.details.options).unwrap_or_default()
    }

    /// Empty if it has no OCI image.
    pub(crate) fn image_id(&self) -> String {
        self.settings().image.map(|it| it.id.to_string()).unwrap_or_default()
    }

    /// `Null` if it was not created through this API.
    fn request(&self) -> Value {
        self.details
            .options
            .label(REQUEST_LABEL)
            .and_then(|it| serde_json::from_str(it).ok())
            .unwrap_or_default()
    }

    /// When it was created, in nanoseconds since 1970. Its record has only the second.
    fn created(&self) -> i64 {
        self.request()[CREATED]
            .as_i64()
            .unwrap_or(self.details.info.created.cast_signed() * 1_000_000_000)
    }

    pub(crate) fn networks(&self) -> Vec<String> {
        match self.details.options.network {
            NetworkOption::None => vec!["none".into()],
            NetworkOption::Host => vec!["host".into()],
            NetworkOption::Dc => self.details.options.networks.clone(),
        }
    }

    /// The name of the volume that one of its shares shows. A replicated volume's folder may be another host's.
    pub(crate) fn volume_name<'a>(&self, api: &Api, share: &'a ShareOption) -> Option<&'a str> {
        let replicated = || {
            share
                .host
                .file_name()?
                .to_str()
                .filter(|_| self.settings().replicated_volumes.contains_key(&share.host))
        };
        dvs_engine::volumes::volume_name(share, &api.engine.folders.state).or_else(replicated)
    }

    pub(crate) fn has_volume(&self, api: &Api, name: &str) -> bool {
        self.details.options.shares.iter().any(|share| self.volume_name(api, share) == Some(name))
    }

    /// Where the other members of its networks reach it.
    pub(crate) fn address(&self) -> Option<&str> {
        self.details.options.label(ContainerDetails::ADDRESS_LABEL).filter(|_| self.is_running())
    }

    /// The folder of its writable layer, if this host has it.
    fn files(&self, api: &Api) -> Option<PathBuf> {
        let (state, id) = (&api.engine.folders.state, self.details.stable_id()?);
        if is_replicated(&self.details) {
            return Some(dvs_store::replicas::files(state, u64::from_str_radix(id, 16).ok()?))
                .filter(|it| it.exists());
        }
        let folders = api
            .engine
            .local_daemons()
            .into_iter()
            .map(|it| dvs_store::record::folder_of_node(state, &it.name()));
        folders.map(|it| dvs_store::record::files(&it.join(id))).find(|it| it.exists())
    }

    /// The bytes on disk of its writable layer.
    fn size(&self, api: &Api) -> u64 {
        self.files(api).map_or(0, |it| dvs_store::usage::disk_usage(&it))
    }
}

/// The container that a full id, a name or the beginning of an id means, in this order.
fn position(containers: &[Container], word: &str) -> Result<Option<usize>> {
    let name = word.strip_prefix('/').unwrap_or(word);
    let exact = containers
        .iter()
        .position(|it| it.id == word)
        .or_else(|| containers.iter().position(|it| it.name() == name));
    let mut by_prefix =
        (0..containers.len()).filter(|it| !word.is_empty() && containers[*it].id.starts_with(word));
    match (exact, by_prefix.next(), by_prefix.next()) {
        (None, _, Some(_)) => Err(Problem::invalid(format!(
            "several container ids begin with {word}; give more digits"
        ))),
        (exact, first, _) => Ok(exact.or(first)),
    }
}

impl Api {
    /// The containers of this host, and all replicated ones.
    pub(crate) fn containers(&self) -> Result<Vec<Container>> {
        // Stopped nodes have containers too, so an empty list would be wrong.
        self.engine.daemon_folder().map_err(Problem::unavailable)?;
        let (mut found, failures) = self.collect_warnings(|engine| engine.visible_containers(true));
        if let Some(failure) = failures.first() {
            self.engine.all_local_containers().map_err(Problem::unavailable)?;
            found.extend(self.engine.unreachable_containers(&found, failure)?);
        }
        let containers = Vec::from_iter(found.into_iter().map(Container::new));
        containers.iter().for_each(|it| self.subjects.remember(it));
        Ok(containers)
    }

    pub(crate) fn container(&self, word: &str) -> Result<Container> {
        let mut containers = self.containers()?;
        let index =
            position(&containers, word)?.ok_or_else(|| Problem::no_such("container", word))?;
        Ok(containers.swap_remove(index))
    }

    /// A connection to a container's home, without a timeout.
    fn home(&self, container: &Container) -> Result<Client> {
        let name = container.name();
        let node = if is_replicated(&container.details) {
            self.engine.replicated_home(name).map_err(Problem::unavailable)?
        } else {
            None
        };
        let client = self
            .engine
            .home_of(&node.map_or_else(|| name.to_owned(), |node| format!("{node}/{name}")));
        // It may have been removed since it was listed.
        let client = client.or_else(|failure| {
            self.container(&container.id).and(Err(Problem::unavailable(failure)))
        })?;
        client.be_patient()?;
        Ok(client)
    }

    /// The same for work that passes descriptors, which reach only the daemons of this host.
    pub(crate) fn local_home(&self, container: &Container, work: &str) -> Result<Client> {
        let client = self.home(container)?;
        match client.remote() {
            None => Ok(client),
            Some(node) => Err(Problem::conflict(format!(
                "container {} has its home on node {node}; {work} needs the API of that host, or the dvs command",
                container.name()
            ))),
        }
    }

    /// Sends one request about a container to its home.
    pub(crate) fn manage(
        &self,
        container: &Container,
        request: impl FnOnce(String) -> ManageRequest,
    ) -> Result<Response> {
        Ok(self.home(container)?.call(&Request::Manage(request(container.key())))?)
    }
}
