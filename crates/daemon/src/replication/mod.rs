//! The daemon's part in replication: it follows the catalog, holds backups, and takes orphans over.
//!
//! The streams of running containers belong to their shims (`shim/replicas.rs`).

mod backups;
mod catalog;
mod containers;
mod disk;
mod homes;
mod logs;
mod reconcile;
pub(crate) mod requests;
mod retiring;
mod safeguards;
mod slot;
mod volume_archives;

pub(crate) use slot::{Operation, Slot};

use crate::state::Host;
use dvs_api::Failure;
use dvs_api::client::Client;
use dvs_api::replication::{Catalog, Safeguards};
use dvs_api::sync::lock;
use dvs_store::folders::Folders;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex};

/// How many of a new folder's copies must be made at once. The others follow when hosts return.
#[derive(Clone, Copy)]
pub(crate) enum Copies {
    All,
    AtLeast(u8),
}

impl Copies {
    /// The fewest that are still a replication.
    pub(crate) const DEGRADED: Copies = Copies::AtLeast(2);

    /// Raises the number to a folder's `min_copies`.
    pub(crate) fn at_least(self, min_copies: Option<u8>) -> Copies {
        match self {
            Copies::AtLeast(count) => Copies::AtLeast(count.max(min_copies.unwrap_or(0))),
            Copies::All => Copies::All,
        }
    }
}

/// A daemon's state.
#[derive(Default)]
pub(crate) struct Replication {
    catalog: Mutex<Arc<Catalog>>,
    /// Wakes the reconciler.
    changed: Condvar,
    /// Held while the catalog is written to the disk.
    storing: Mutex<()>,
    /// A thread waits for `storing`, and will write the newest catalog.
    is_store_queued: AtomicBool,
    /// A thread sends the logs of containers that have left this host.
    is_returning_logs: AtomicBool,
    slots: Mutex<BTreeMap<u64, Arc<Slot>>>,
    /// By id, with the catalog's revision when they were read.
    safeguards: Mutex<(u64, BTreeMap<u64, Safeguards>)>,
}

impl Replication {
    /// The last known catalog.
    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&lock(&self.catalog))
    }

    /// The slot of a container or volume.
    pub(crate) fn slot(&self, id: u64) -> Arc<Slot> {
        Arc::clone(lock(&self.slots).entry(id).or_default())
    }

    /// Whether the container of a run has opened replicated files.
    pub(crate) fn is_used_by(&self, run: u64) -> bool {
        lock(&self.slots).values().any(|slot| slot.user() == Some(run))
    }

    /// Releases the copies that the daemon has open.
    pub(crate) fn end(&self) {
        let slots = lock(&self.slots).clone();
        slots.values().for_each(|slot| slot.reserve());
        self.changed.notify_all();
    }
}

impl Host {
    /// Starts to follow the catalog, if this host is in a cluster.
    pub(crate) fn start_replication(self: &Arc<Self>) {
        if self.membership().is_some() {
            self.load_catalog();
            self.in_background("catalog", Host::watch_catalog);
            self.in_background("reconcile", reconcile::run);
            self.in_background("disk-probe", disk::watch);
        }
    }

    pub(crate) fn in_background(
        self: &Arc<Self>,
        name: &str,
        work: impl FnOnce(&Arc<Host>) + Send + 'static,
    ) {
        let host = Arc::clone(self);
        crate::shim::spawn(name, move || work(&host));
    }

    /// A control connection to another daemon of this host or of the cluster. Its requests have no timeout.
    pub(crate) fn connect_to(self: &Arc<Self>, node: &str) -> Result<Client, Failure> {
        let client = match self.sibling(node) {
            Some(folder) => Client::connect(&folder)?,
            None => Client::over(crate::coordination::tunnel(self, node)?, format!("node {node}"))?,
        };
        client.be_patient().map(|()| client)
    }

    /// The folder of a node that runs on this host, and so shares its volumes and images.
    pub(crate) fn sibling(&self, node: &str) -> Option<std::path::PathBuf> {
        Folders::of_node(self.config())
            .live_nodes()
            .into_iter()
            .find(|it| it.file_name() == Some(node.as_ref()))
    }
}

fn disk_error(placement: &dvs_api::replication::Placement) -> impl Fn(std::io::Error) -> Failure {
    move |error| {
        Failure::new(format!("the copy of {placement}: {}", dvs_api::error::reason(&error)))
    }
}
