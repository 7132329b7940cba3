//! What a container needs from the process that serves it: a daemon or a shim.

use crate::home::Home;
use crate::messages::{Answer, Call};
use crate::net::neighbours::Neighbourhood;
use crate::prewarm::Warm;
use dvs_api::level::Level;
use dvs_api::protocol::Failure;
use dvs_api::rpc::{self, Asked};
use dvs_dvk::Node;
use dvs_net::outside::neighbours::Neighbours;
use dvs_store::config::DaemonConfig;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The node that a container, or one part of it, runs on.
pub trait NodeContext: Send + Sync {
    /// The node's identity and folders.
    fn config(&self) -> &DaemonConfig;
    /// The folder with the control socket of the node's daemon.
    fn daemon_folder(&self) -> PathBuf;
    /// The node's links and endpoints.
    fn dvk(&self) -> &Node;
    /// CPUs that the node may use, in thousandths.
    fn millicpus(&self) -> u32;
    /// The name of a node of the cluster.
    fn name_of(&self, node: u16) -> String;
    /// The file that exists while the node is drained.
    fn drain_marker(&self) -> Option<PathBuf>;
    /// The prewarmed sandbox, if the node keeps one.
    fn warm(&self) -> Option<&Arc<Warm>>;
    /// The containers of this process that are in named networks.
    fn neighbourhood(&self) -> &Arc<Neighbourhood>;
    /// In a shim: the container's neighbours, resolved by the daemon.
    fn delegated_neighbours(&self) -> Option<Arc<dyn Neighbours>>;
    /// Connects to the container's other nodes, unless the links exist already.
    ///
    /// # Errors
    /// A node is unreachable.
    fn link_members(&self) -> Result<(), Failure>;
    /// Reports that the kernel killed a process of the container for lack of memory.
    fn report_oom_kill(&self, container: &str);
    /// Records an event of the container, for `dvs events`.
    fn report_event(&self, container: &str, action: &str, attributes: Vec<(String, String)>);
    /// Reports that the container's programs have ended. Its name may be reused.
    fn container_ended(&self, home: &Arc<Home>);
    /// Reports that the container's resources are released.
    fn container_released(&self, home: &Arc<Home>);
    /// The receivers of the changes to the container's replicated folders.
    fn mirrors(&self) -> dvs_fs::tree::host::mirror::Mirrors {
        Default::default()
    }

    /// The daemon that holds the connections of moving containers.
    fn parking(&self) -> Arc<dyn dvs_net::handover::Daemon> {
        Arc::clone(self.neighbourhood()) as _
    }

    /// The level of a container that is created now.
    fn container_level(&self) -> Level {
        Level::BASE
    }

    /// Whether the cluster has declared a node lost. Its link may still exist.
    fn is_lost(&self, _node: u16) -> bool {
        false
    }

    /// The cluster, if containers of this process can change their nodes.
    fn cluster(&self) -> Option<&dyn Cluster> {
        None
    }
}

/// The nodes that a container can use.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct Eligible {
    /// Numbers and names, the home first.
    pub nodes: Vec<(u16, String)>,
    /// What the user can do to get more.
    pub advice: String,
}

/// What a container needs from its cluster to grow and shrink. Lists of nodes have the home first.
pub trait Cluster {
    /// The nodes that take work, among those named in `on` unless that is empty.
    ///
    /// # Errors
    /// `on` names an unknown node or lacks the home, or the daemon does not answer.
    fn eligible(&self, on: &[String]) -> Result<Eligible, Failure>;
    /// Has the last of these nodes assign a shim to the container.
    ///
    /// # Errors
    /// The node refuses or does not answer.
    fn recruit(&self, members: &[(u16, String)]) -> Result<(), Failure>;
    /// Releases the shim of a node that failed to join.
    fn dismiss(&self, node: u16);
    /// Links to the nodes that are new in this list, and drops the links to those that it lacks.
    ///
    /// # Errors
    /// A new node is unreachable.
    fn set_members(&self, members: &[(u16, String)]) -> Result<(), Failure>;
}

impl dyn NodeContext + '_ {
    /// The node's number.
    pub(crate) fn node(&self) -> u16 {
        self.config().id
    }

    /// Nanoseconds by which the node's clocks are ahead of the host's.
    pub(crate) fn own_clock_offset(&self) -> i64 {
        self.config().clock_offset.saturating_mul(1_000_000_000)
    }

    /// Sends a call to several nodes at once.
    pub(crate) fn ask_all(
        &self,
        nodes: &[u16],
        timeout: Duration,
        call: impl Fn() -> Call,
    ) -> Asked<Answer> {
        rpc::ask_all(self.dvk(), nodes, timeout, call)
    }

    /// The failure to report for an unwanted answer.
    pub(crate) fn failure(&self, node: u16, answer: &Result<Answer, String>) -> Failure {
        rpc::failure(&self.name_of(node), answer)
    }
}
