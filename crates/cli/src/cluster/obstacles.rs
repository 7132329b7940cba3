//! Between which nodes running processes cannot move, for `dvs node ls`.

use dvs_api::client::Client;
use dvs_api::protocol::{NodeInfo, Request, Response};
use dvs_sys::cpu_features::obstacle;
use std::collections::BTreeMap;

/// The names of the nodes, grouped by the instruction sets of their CPUs.
#[derive(Default)]
pub(super) struct Obstacles(BTreeMap<Vec<String>, Vec<String>>);

impl Obstacles {
    /// Asks a permanent daemon. One of the first release does not answer, and closes the connection.
    pub(super) fn ask(daemons: &[(Client, NodeInfo)], nodes: &[NodeInfo]) -> Obstacles {
        let (mut groups, daemon) =
            (Obstacles::default(), daemons.iter().find(|(_, info)| !info.ephemeral));
        let Some(Ok(Response::CpuFeatures(all))) = daemon.map(|it| it.0.ask(&Request::CpuFeatures))
        else {
            return groups;
        };
        for node in nodes.iter().filter(|it| !it.ephemeral) {
            if let Some((_, features)) = all.iter().find(|it| it.0 == node.id) {
                groups.0.entry(features.clone()).or_default().push(node.name.clone());
            }
        }
        groups
    }

    /// Sources, destinations and the reason.
    fn all(&self) -> impl Iterator<Item = (&[String], &[String], String)> {
        self.0.iter().flat_map(|(own, from)| {
            self.0
                .iter()
                .filter_map(|(theirs, to)| Some((&from[..], &to[..], obstacle(own, theirs)?)))
        })
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let line = |(from, to, why): (&[String], &[String], _)| {
            format!("processes cannot move from {} to {}: {why}", from.join(", "), to.join(", "))
        };
        self.all().map(line).collect()
    }

    /// The reason for each node that the processes of this one cannot move to.
    pub(super) fn of(&self, node: &String) -> BTreeMap<&String, String> {
        let own = self.all().filter(|(from, ..)| from.contains(node));
        own.flat_map(|(_, to, why)| to.iter().map(move |it| (it, why.clone()))).collect()
    }
}
