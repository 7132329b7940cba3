//! `dvs network`.

use crate::arguments::networks::NetworkCommand;
use crate::caller::engine;
use crate::containers;
use crate::failure::Failure;
use crate::output::{self, Table};
use dvs_api::manage::{ContainerDetails, ManageRequest};
use dvs_api::network::NetworkChange;
use dvs_store::folders::Folders;
use dvs_store::networks;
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
            list(all(&state, engine().local_containers(true)), arguments.json).map(|()| 0)
        }
        NetworkCommand::Create { label, name, list } => {
            output::each(&[name], list.json, "created", |name| {
                networks::create_with_labels(&state, name, &label.iter().cloned().collect())
            })
        }
        NetworkCommand::Rm { names, list } => {
            output::each(&names, list.json, "removed", |name| remove(&state, name))
        }
        NetworkCommand::Connect { alias, network, container, list } => {
            if !all(&state, engine().local_containers(true)).contains_key(&network) {
                return Err(Failure::new(format!(
                    "no network is called {network} on this host; create it: dvs network create {network}"
                )));
            }
            let connect = NetworkChange::Connect(network, alias);
            output::each(&[container], list.json, "connected", |name| change(name, connect.clone()))
        }
        NetworkCommand::Disconnect { network, container, list } => {
            let leave = NetworkChange::Disconnect(network);
            output::each(&[container], list.json, "disconnected", |name| {
                change(name, leave.clone())
            })
        }
    }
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
        let row = |(network, containers): (String, _)| {
            let labels = networks::labels(&engine().folders.state, &network);
            let mut row = serde_json::json!({ "network": network, "containers": containers });
            if !labels.is_empty() {
                row["labels"] = serde_json::json!(labels);
            }
            row
        };
        return output::print_json(&networks.into_iter().map(row).collect::<Vec<_>>().into());
    }
    let mut table = Table::new(&["NETWORK", "CONTAINERS"]);
    for (network, containers) in networks {
        table.row(vec![network, containers.join(" ")]);
    }
    table.print()
}

fn remove(state: &Path, name: &str) -> Result<(), Failure> {
    let all = all(state, engine().all_local_containers()?);
    if let Some(first) = all.get(name).and_then(|containers| containers.first()) {
        return Err(Failure::new(format!(
            "container {first} is in network {name}; disconnect it first: dvs network disconnect {name} {first}"
        )));
    }
    Ok(networks::remove(state, name)?)
}

fn change(container: &str, change: NetworkChange) -> Result<(), Failure> {
    let (client, found) = engine().find(container)?;
    containers::ask(&client, ManageRequest::Network(found.info.name, change)).map(drop)
}
