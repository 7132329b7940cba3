//! `dvs node drain` and `resume`: a node is taken out of service without ending anything.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::cluster::nodes;
use crate::failure::{Failure, print_error, print_warning};
use dvs_api::client::Client;
use dvs_api::manage::{ManageRequest, ManageResponse};
use dvs_api::protocol::{EXIT_DVS, NodeInfo, Request, Response};
use dvs_api::replication::ReplicationRequest;
use std::time::Duration;

/// Between two looks whether nodes are empty.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// Nodes of the cluster, on any of its hosts.
#[derive(Debug, clap::Args)]
pub(crate) struct NodesArguments {
    /// Which.
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    list: ListArguments,
}

/// Arguments of `dvs node drain`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  dvs node drain b\n  dvs node drain --migrate --wait b && ssh b reboot"
)]
pub(crate) struct DrainArguments {
    #[command(flatten)]
    nodes: NodesArguments,
    /// Return only when no container has a part on them, and no connection enters there.
    #[arg(long)]
    wait: bool,
    /// Move running processes and detached containers to other nodes, and name what cannot move.
    #[arg(long)]
    migrate: bool,
}

/// `dvs node drain`.
///
/// # Errors
/// When a node is not known or not reached.
pub(crate) fn drain(arguments: &DrainArguments) -> Result<u8, Failure> {
    let DrainArguments { nodes: arguments, wait, migrate } = arguments;
    let client = set(&arguments.nodes, true)?;
    let mut reported = 0;
    loop {
        if *migrate && !evacuate(&client, &find(&client, &arguments.nodes)?)? {
            return Ok(EXIT_DVS);
        }
        let found = find(&client, &arguments.nodes)?;
        let connections = found.iter().map(relayed_connections).sum::<Result<u64, _>>()?;
        if connections > 0 && std::mem::replace(&mut reported, connections) != connections {
            let waits = if *wait { "; waiting for their end" } else { "" };
            print_warning(&format!(
                "connections of moved containers that still enter at {}: {connections}{waits}",
                arguments.nodes.join(", ")
            ));
        }
        if !wait || connections == 0 && found.iter().all(|node| node.containers == 0) {
            if *migrate {
                crate::copies::status::warn_of_set_aside(&arguments.nodes);
            }
            return nodes::print_nodes(&found, &arguments.list).map(|()| 0);
        }
        std::thread::sleep(LOOK_AGAIN);
    }
}

/// How many connections of containers that have moved away enter at a node.
fn relayed_connections(node: &NodeInfo) -> Result<u64, Failure> {
    let (client, _) = dvs_engine::daemons::home(engine().permanent_nodes()?)?;
    match client.replication(ReplicationRequest::RelayedConnections(node.name.clone())) {
        // An earlier release relays none, and does not know the request.
        Err(failure) if failure.message.ends_with("dvs node restart --all") => Ok(0),
        count => count,
    }
}

/// Moves all containers off these nodes and prints what stays. Returns whether everything has moved.
fn evacuate(client: &Client, nodes: &[NodeInfo]) -> Result<bool, Failure> {
    client.be_patient()?;
    let mut is_complete = true;
    for node in nodes {
        let answer = client.ask(&Request::Manage(ManageRequest::Evacuate(node.id)))?;
        if let Response::Manage(ManageResponse::Warnings(obstacles)) = answer {
            is_complete &= obstacles.is_empty();
            obstacles.iter().for_each(|obstacle| print_error(obstacle));
        }
    }
    Ok(is_complete)
}

/// `dvs node resume`.
///
/// # Errors
/// As for [`drain`].
pub(crate) fn resume(arguments: &NodesArguments) -> Result<u8, Failure> {
    let client = set(&arguments.nodes, false)?;
    nodes::print_nodes(&find(&client, &arguments.nodes)?, &arguments.list).map(|()| 0)
}

fn set(names: &[String], drained: bool) -> Result<Client, Failure> {
    let (client, _) = dvs_engine::daemons::home(engine().permanent_nodes()?)?;
    for node in find(&client, names)? {
        client.ask(&Request::Drain { node: node.id, drained })?;
    }
    Ok(client)
}

fn find(client: &Client, names: &[String]) -> Result<Vec<NodeInfo>, Failure> {
    let all = client.cluster()?;
    let one = |name: &String| match all.iter().find(|node| node.name == *name) {
        Some(node) if !node.down => Ok(node.clone()),
        Some(_) => Err(Failure::new(format!(
            "node {name} is not reached; start it on its host (dvs node start), or remove it for good (dvs node rm {name})"
        ))),
        None => Err(Failure::new(format!("no node is called {name}; there are: dvs node ls"))),
    };
    names.iter().map(one).collect()
}
