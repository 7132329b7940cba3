//! Control connections to the daemons of other members, through this host's daemon.

use crate::cluster::{hosts, nodes};
use crate::failure::Failure;
use dvs_api::client::Client;
use dvs_cluster::membership::store::Store;
use dvs_store::folders::Folders;
use std::path::PathBuf;

/// A daemon that commands can reach.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Daemon {
    /// On this host, with its folder.
    Local(PathBuf),
    /// Another member, with its name.
    Member(String),
}

impl Daemon {
    /// The daemon of a node.
    pub(crate) fn named(node: &str) -> Daemon {
        local()
            .into_iter()
            .find(|daemon| daemon.name() == node)
            .unwrap_or(Daemon::Member(node.into()))
    }

    pub(crate) fn name(&self) -> String {
        match self {
            Daemon::Local(folder) => {
                folder.file_name().unwrap_or_default().to_string_lossy().into()
            }
            Daemon::Member(name) => name.clone(),
        }
    }

    /// Connects and asks something that changes nothing.
    pub(crate) fn question<T>(
        &self,
        ask: impl Fn(&Client) -> Result<T, Failure>,
    ) -> Result<(Client, T), Failure> {
        match self {
            Daemon::Local(folder) => Client::question(folder, ask),
            Daemon::Member(name) => {
                let own = hosts::member().map_err(|failure| {
                    Failure::new(format!("node {name} cannot be reached: {failure}"))
                })?;
                let client = own.tunnel(name)?;
                ask(&client).map(|answer| (client, answer))
            }
        }
    }
}

/// The daemons of this host.
pub(crate) fn local() -> Vec<Daemon> {
    nodes::all_folders(&Folders::of_process()).into_iter().map(Daemon::Local).collect()
}

/// The other members of this host's cluster, if it has one.
pub(crate) fn others() -> Vec<Daemon> {
    let store = Store::below(&Folders::of_process().state);
    let Ok(Some(identity)) = store.identity() else { return Vec::new() };
    let names = store.member_names().unwrap_or_default().into_iter();
    names.filter(|name| *name != identity.name).map(Daemon::Member).collect()
}

/// The daemons of this host, and with `cluster` those of the other members.
pub(crate) fn in_scope(cluster: bool) -> Vec<Daemon> {
    if cluster { [local(), others()].concat() } else { local() }
}

/// Collects lists from daemons in parallel. Returns each row with its daemon's name, and why others did not answer.
pub(crate) fn collect<T: Send>(
    daemons: &[Daemon],
    ask: impl Fn(&Client) -> Result<Vec<T>, Failure> + Sync,
) -> (Vec<(String, T)>, Vec<Failure>) {
    let (mut rows, mut failures) = (Vec::new(), Vec::new());
    let answers = dvs_pool::each(daemons, |daemon| {
        daemon.question(&ask).map(|(_, list)| (daemon.name(), list))
    });
    for answer in answers {
        match answer {
            Ok((node, list)) => rows.extend(list.into_iter().map(|row| (node.clone(), row))),
            Err(failure) => failures.push(failure),
        }
    }
    (rows, failures)
}

/// Splits a `"container"` of the form `NODE/NAME` into `"home"` and `"container"`.
pub(crate) fn with_home(mut row: serde_json::Value) -> serde_json::Value {
    if let Some((home, name)) = row["container"].as_str().and_then(|name| name.split_once('/')) {
        (row["home"], row["container"]) = (home.into(), name.into());
    }
    row
}
