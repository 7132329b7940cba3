//! The images and volumes of all hosts.

use crate::Engine;
use dvs_api::Failure;
use dvs_api::deploy::{DeployRequest, Inventory};
use std::collections::BTreeMap;

/// What the hosts of a cluster have.
#[derive(Debug, Default)]
pub struct Inventories {
    /// By node. A host of an earlier release is in neither list.
    pub hosts: BTreeMap<String, Inventory>,
    /// The members that do not answer.
    pub unreachable: Vec<String>,
}

impl Engine {
    /// The name of this host: that of its node in a cluster, else that of its first node.
    #[must_use]
    pub fn host_name(&self) -> String {
        let first = || self.local_daemons().first().map(crate::daemons::Daemon::name);
        self.member_name().or_else(first).unwrap_or_else(|| "n1".into())
    }

    /// Reads this host's stores, and asks all other members.
    pub fn inventories(&self) -> Result<Inventories, Failure> {
        let others = self.other_members();
        let (answers, _) =
            self.collect(&others, |client| match client.deploy(DeployRequest::Inventory) {
                Ok(inventory) => Ok(vec![Some(inventory)]),
                Err(error) if is_unknown_request(&error) => Ok(vec![None]),
                Err(error) => Err(error.failure),
            });
        let names = others.iter().map(crate::daemons::Daemon::name);
        let unreachable = names.filter(|name| answers.iter().all(|it| it.0 != *name)).collect();
        let mut hosts =
            BTreeMap::from_iter(answers.into_iter().filter_map(|(node, it)| Some((node, it?))));
        hosts
            .insert(self.host_name(), dvs_daemon::inventory(&self.folders.state, &self.catalog())?);
        Ok(Inventories { hosts, unreachable })
    }
}

/// Earlier daemons refuse an unknown request with this advice, and give it no kind.
fn is_unknown_request(error: &dvs_api::Error) -> bool {
    error.failure.message.ends_with("dvs node restart --all")
}
