//! `dvs network`.

use crate::arguments::ListArguments;
use crate::arguments::networks::NetworkCommand;
use crate::containers;
use crate::failure::Failure;
use crate::output::{self, Table};
use dvs_node::folders::Folders;
use dvs_node::managing::{ContainerDetails, ManageRequest};
use dvs_node::networks::{self, NetworkChange};
use std::collections::BTreeMap;
use std::path::Path;

/// The containers of each network.
type Networks = BTreeMap<String, Vec<String>>;

/// See the module.
///
/// # Errors
/// When a network or container is not there, or a network is in use.
pub(crate) fn network(command: NetworkCommand) -> Result<u8, Failure> {
    let state = Folders::of_process().state;
    match command {
        NetworkCommand::Ls(arguments) => {
            list(all(&state, containers::of_all(true)), arguments.json)?;
        }
        NetworkCommand::Create { name, list } => {
            networks::create(&state, &name)?;
            done(&list, "created", &[name])?;
        }
        NetworkCommand::Rm { names, list } => {
            names.iter().try_for_each(|name| remove(&state, name))?;
            done(&list, "removed", &names)?;
        }
        NetworkCommand::Connect { alias, network, container, list } => {
            if !all(&state, containers::of_all(true)).contains_key(&network) {
                return Err(Failure::new(format!(
                    "no network is called {network} on this host; make it: dvs network create {network}"
                )));
            }
            change(&container, NetworkChange::Connect(network, alias))?;
            done(&list, "connected", &[container])?;
        }
        NetworkCommand::Disconnect { network, container, list } => {
            change(&container, NetworkChange::Disconnect(network))?;
            done(&list, "disconnected", &[container])?;
        }
    }
    Ok(0)
}

fn done(form: &ListArguments, verb: &str, names: &[String]) -> Result<(), Failure> {
    if form.json {
        return output::print_json(&serde_json::json!({ verb: names }));
    }
    names.iter().try_for_each(|name| output::print_line(name))
}

fn all(state: &Path, containers: Vec<ContainerDetails>) -> Networks {
    let mut all: Networks =
        networks::created(state).into_iter().map(|name| (name, Vec::new())).collect();
    for container in containers {
        for network in container.options.networks {
            all.entry(network).or_default().push(container.info.name.clone());
        }
    }
    all
}

fn list(networks: Networks, json: bool) -> Result<(), Failure> {
    if json {
        let row = |(network, containers)| serde_json::json!({ "network": network, "containers": containers });
        return output::print_json(&networks.into_iter().map(row).collect::<Vec<_>>().into());
    }
    let mut table = Table::new(&["NETWORK", "CONTAINERS"]);
    for (network, containers) in networks {
        table.row(vec![network, containers.join(" ")]);
    }
    table.print()
}

fn remove(state: &Path, name: &str) -> Result<(), Failure> {
    let all = all(state, containers::of_every_daemon()?);
    if let Some(first) = all.get(name).and_then(|containers| containers.first()) {
        return Err(Failure::new(format!(
            "container {first} is in network {name}; take it out first: dvs network disconnect {name} {first}"
        )));
    }
    networks::remove(state, name)
}

fn change(container: &str, change: NetworkChange) -> Result<(), Failure> {
    let (client, found) = containers::find(container)?;
    containers::ask(&client, ManageRequest::Network(found.info.name, change)).map(drop)
}
