//! Networks. Docker's default network is the named network `bridge`; `host` and `none` are kinds of network.

use crate::containers::Container;
use crate::containers::labels::Features;
use crate::filters::Filters;
use crate::http::{Problem, Reply, Request, Result};
use crate::{Api, fields, long_id};
use bollard_stubs::models::{
    NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest,
};
use dvs_api::manage::ManageRequest;
use dvs_api::network::{NetworkChange, Scope, check_name};
use dvs_api::service::Labels;
use dvs_engine::syntax::times;
use dvs_store::networks;
use hyper::StatusCode;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

pub(crate) const DEFAULT: &str = networks::BRIDGE;
/// The networks that always exist, with their drivers.
const PREDEFINED: [(&str, &str); 3] = [(DEFAULT, "bridge"), ("host", "host"), ("none", "null")];
/// All named networks share these addresses.
const SUBNET: &str = "10.78.0.0/16";
pub(crate) const PREFIX_LENGTH: u8 = 16;

pub(crate) fn id_of(name: &str) -> String {
    long_id(&format!("network {name}"))
}

/// A network is its name.
struct Network {
    name: String,
    labels: Labels,
    created: i64,
    /// `local`, or `swarm` for one of the `dvs` command, which spans the cluster.
    scope: &'static str,
}

impl Network {
    fn read(api: &Api, name: String) -> Network {
        let state = &api.engine.folders.state;
        let is_local = networks::is_local(state, &name) || PREDEFINED.iter().any(|it| it.0 == name);
        Network {
            scope: if is_local { "local" } else { "swarm" },
            labels: networks::labels(state, &name),
            created: networks::created_at(state, &name),
            name,
        }
    }

    fn predefined_driver(&self) -> Option<&'static str> {
        PREDEFINED.iter().find(|it| it.0 == self.name).map(|it| it.1)
    }

    fn driver(&self) -> &'static str {
        self.predefined_driver().unwrap_or("bridge")
    }

    fn members<'a>(&self, containers: &'a [Container]) -> impl Iterator<Item = &'a Container> {
        containers.iter().filter(|it| it.networks().contains(&self.name))
    }

    /// Whether `prune` would remove it.
    fn is_dangling(&self, containers: &[Container]) -> bool {
        self.predefined_driver().is_none() && self.members(containers).next().is_none()
    }

    fn describe(&self, containers: &[Container]) -> Value {
        let endpoint = |it: &Container| {
            let address = it.address().map(|address| format!("{address}/{PREFIX_LENGTH}"));
            (
                it.id.clone(),
                json!({ "Name": it.name(), "IPv4Address": address.unwrap_or_default() }),
            )
        };
        let is_named = self.driver() == "bridge";
        json!({
            "Name": self.name,
            "Id": id_of(&self.name),
            "Created": times::shown(self.created * 1_000_000_000),
            "Scope": self.scope,
            "Driver": self.driver(),
            "EnableIPv6": is_named,
            "IPAM": { "Driver": "default", "Config": Vec::from_iter(is_named.then(|| json!({ "Subnet": SUBNET }))) },
            "Internal": false,
            "Attachable": is_named,
            "Ingress": false,
            "Containers": Map::from_iter(self.members(containers).filter(|it| it.is_running()).map(endpoint)),
            "Options": {},
            "Labels": self.labels,
        })
    }
}

/// A container's networks, without those that are local to another host.
fn networks_here(api: &Api, container: &Container) -> Vec<String> {
    let state = &api.engine.folders.state;
    let scopes = networks::scopes(state, &container.details.options).into_iter();
    let is_here = |scope: Scope| scope.is_none_or(|it| it == dvs_store::machine::host_id(state));
    scopes.filter(|it| is_here(it.1)).map(|it| it.0).collect()
}

/// The networks that are predefined, were created, or have a container.
fn names(api: &Api, containers: &[Container]) -> BTreeSet<String> {
    let named = containers.iter().flat_map(|it| networks_here(api, it));
    named
        .chain(networks::created(&api.engine.folders.state))
        .chain(PREDEFINED.map(|it| it.0.into()))
        .collect()
}

/// The name of the network that a name or the beginning of an id means.
pub(crate) fn resolve(api: &Api, containers: &[Container], word: &str) -> Result<String> {
    let mut names = names(api, containers);
    if let Some(name) = names.take(if word == "default" { DEFAULT } else { word }) {
        return Ok(name);
    }
    names.retain(|name| !word.is_empty() && id_of(name).starts_with(word));
    let found = names.pop_first().filter(|_| names.is_empty());
    found.ok_or_else(|| {
        Problem::new(StatusCode::NOT_FOUND, format!("network {word:.300} not found"))
    })
}

pub(crate) fn list(api: &Api, request: &Request) -> Result<Reply> {
    let filters = Filters::of(
        &request.query,
        &["name", "id", "label", "driver", "type", "scope", "dangling"],
    )?;
    let (containers, has_name, dangling) =
        (api.containers()?, filters.pattern("name")?, filters.flag("dangling")?);
    let all = names(api, &containers).into_iter().map(|name| Network::read(api, name));
    let passing = all.filter(|it| {
        has_name(&it.name)
            && filters.any("id", |id| id_of(&it.name).starts_with(id))
            && filters.passes_labels(&it.labels)
            && filters.is("driver", it.driver())
            && filters.is("type", it.predefined_driver().map_or("custom", |_| "builtin"))
            && filters.is("scope", it.scope)
            && dangling.is_none_or(|wanted| wanted == it.is_dangling(&containers))
    });
    Reply::json(Value::from_iter(passing.map(|it| it.describe(&containers))))
}

pub(crate) fn inspect(api: &Api, request: &Request, word: &str) -> Result<Reply> {
    let containers = api.containers()?;
    let network = Network::read(api, resolve(api, &containers, word)?);
    if request.query.get("scope").is_some_and(|it| it != network.scope) {
        return Err(Problem::no_such("network in that scope", word));
    }
    Reply::json(network.describe(&containers))
}

pub(crate) fn create(api: &Api, request: &mut Request) -> Result<Reply> {
    const SCHEMA: &str = "Name Labels CheckDuplicate Attachable EnableIPv4 EnableIPv6 Driver=bridge Scope=local IPAM.Driver=default";
    let NetworkCreateRequest { name, labels, .. } = fields::parse(&request.json()?, SCHEMA)?;
    if name == "default" || names(api, &api.containers()?).contains(&name) {
        return Err(Problem::conflict(format!("network with name {name} already exists")));
    }
    let labels = Labels::from_iter(labels.unwrap_or_default());
    check_name(&name).map_err(Problem::invalid)?;
    Features::check_network(&labels)?;
    dvs_store::labels::check(&labels)?;
    networks::create_local(&api.engine.folders.state, &name, &labels)?;
    Reply::created(json!({ "Id": id_of(&name), "Warning": "" }))
}

pub(crate) fn remove(api: &Api, word: &str) -> Result<Reply> {
    let containers = api.containers()?;
    let network = Network::read(api, resolve(api, &containers, word)?);
    let refuse =
        |why| Err(Problem::new(StatusCode::FORBIDDEN, format!("network {} {why}", network.name)));
    if network.predefined_driver().is_some() {
        return refuse("is predefined, and cannot be removed".to_owned());
    }
    if let Some(member) = network.members(&containers).next() {
        return refuse(format!(
            "has active endpoints; remove or disconnect container {} first",
            member.name()
        ));
    }
    networks::remove(&api.engine.folders.state, &network.name)?;
    Reply::DONE
}

pub(crate) fn prune(api: &Api, request: &Request) -> Result<Reply> {
    let filters = Filters::of(&request.query, &["label", "label!", "until"])?;
    let (containers, until, mut removed) = (api.containers()?, filters.until()?, Vec::new());
    for network in names(api, &containers).into_iter().map(|name| Network::read(api, name)) {
        if network.is_dangling(&containers)
            && filters.passes_labels(&network.labels)
            && network.created < until
        {
            networks::remove(&api.engine.folders.state, &network.name)?;
            removed.push(network.name);
        }
    }
    Reply::json(json!({ "NetworksDeleted": removed }))
}

pub(crate) fn connect(api: &Api, request: &mut Request, word: &str) -> Result<Reply> {
    let schema = "Container EndpointConfig.Aliases EndpointConfig.NetworkID";
    let NetworkConnectRequest { container, endpoint_config } =
        fields::parse(&request.json()?, schema)?;
    let aliases = endpoint_config.and_then(|it| it.aliases).unwrap_or_default();
    let change = NetworkChange::Connect(resolve(api, &api.containers()?, word)?, aliases);
    api.manage(&api.container(&container)?, |name| ManageRequest::Network(name, change))?;
    Reply::OK
}

pub(crate) fn disconnect(api: &Api, request: &mut Request, word: &str) -> Result<Reply> {
    let NetworkDisconnectRequest { container, .. } =
        fields::parse(&request.json()?, "Container Force")?;
    let (container, network) =
        (api.container(&container)?, resolve(api, &api.containers()?, word)?);
    // Under Docker this isolates the container. Here it would still reach the outside.
    if container.networks() == std::slice::from_ref(&network) {
        return Err(Problem::conflict(format!(
            "container {} cannot leave its last network; connect another first, or create it with the network none",
            container.name()
        )));
    }
    api.manage(&container, |name| {
        ManageRequest::Network(name, NetworkChange::Disconnect(network))
    })?;
    Reply::OK
}
