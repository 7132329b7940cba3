//! The daemon's and the shim's side of the runtime's [`NodeContext`].

use super::{Host, Slot};
use crate::shim::Duty;
use dvs_api::level::Level;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_dvk::Node;
use dvs_net::outside::neighbours::Neighbours;
use dvs_runtime::context::{Cluster, NodeContext};
use dvs_runtime::home::Home;
use dvs_runtime::net::neighbours::Neighbourhood;
use dvs_runtime::prewarm::Warm;
use dvs_store::config::DaemonConfig;
use std::path::PathBuf;
use std::sync::Arc;

impl Host {
    /// This node as the runtime sees it.
    pub(super) fn context(self: &Arc<Self>) -> Arc<dyn NodeContext> {
        Arc::clone(self) as _
    }
}

impl NodeContext for Host {
    fn config(&self) -> &DaemonConfig {
        &self.config
    }

    fn daemon_folder(&self) -> PathBuf {
        match self.duty() {
            Some(_) => {
                dvs_store::folders::Folders::of_node(&self.config).nodes().join(&self.config.name)
            }
            None => self.config.folder.clone(),
        }
    }

    fn dvk(&self) -> &Node {
        &self.dvk
    }

    fn millicpus(&self) -> u32 {
        self.machine.millicpus
    }

    fn name_of(&self, node: u16) -> String {
        Host::name_of(self, node)
    }

    fn drain_marker(&self) -> Option<PathBuf> {
        self.standings.marker.clone()
    }

    fn warm(&self) -> Option<&Arc<Warm>> {
        self.warm.as_ref()
    }

    fn neighbourhood(&self) -> &Arc<Neighbourhood> {
        &self.neighbourhood
    }

    fn delegated_neighbours(&self) -> Option<Arc<dyn Neighbours>> {
        self.duty().map(Duty::neighbours)
    }

    fn link_members(&self) -> Result<(), Failure> {
        self.duty().map_or(Ok(()), |duty| duty.link(self))
    }

    fn report_oom_kill(&self, name: &str) {
        match self.duty() {
            Some(duty) => duty.report_oom_kill(),
            None => {
                self.detached().get(name).inspect(|entry| entry.set_oom_killed(true));
                self.record_event("oom", name, Vec::new());
            }
        }
    }

    fn report_event(&self, container: &str, action: &str, attributes: Vec<(String, String)>) {
        match self.duty() {
            Some(duty) => duty.report_event(action, attributes),
            None => self.events().tell(action, container, attributes),
        }
    }

    fn mirrors(&self) -> dvs_fs::tree::host::mirror::Mirrors {
        self.duty().map(|duty| duty.replicas.mirrors()).unwrap_or_default()
    }

    fn parking(&self) -> Arc<dyn dvs_net::handover::Daemon> {
        self.duty().map_or_else(|| Arc::clone(&self.neighbourhood) as _, Duty::parking)
    }

    fn container_level(&self) -> Level {
        self.duty().map_or_else(|| self.common_level(), |duty| duty.level)
    }

    fn is_lost(&self, node: u16) -> bool {
        self.duty().map_or_else(|| self.is_declared_lost(node), |duty| duty.is_lost(node))
    }

    fn cluster(&self) -> Option<&dyn Cluster> {
        self.duty().map(|_| self as _)
    }

    fn container_ended(&self, home: &Arc<Home>) {
        let same = |slot: &Slot| slot.id() == home.id();
        let mut homes = lock(&self.homes);
        let name = homes.iter().find(|(_, slot)| same(slot)).map(|(name, _)| name.clone());
        if let Some(name) = name {
            // In one step, so that a daemon that ends sees it in one of the two.
            lock(&self.leaving).push(Arc::clone(home));
            homes.remove(&name);
            self.homes_changed.notify_all();
        }
    }

    fn container_released(&self, home: &Arc<Home>) {
        lock(&self.leaving).retain(|other| !Arc::ptr_eq(other, home));
    }
}
