//! Connects the supervisor, which launches programs and answers their trapped system calls, to a node's services.

use crate::message_gate::MessageGate;
use crate::net::endpoints::NetPart;
use crate::net::socket_proxy::{Outward, StreamPart};
use crate::sandbox::id_map;
use crate::takeover::Lasting;
use crate::transport::{Directory, LinuxLinks};
use dvs_api::protocol::Failure;
use dvs_carry::Carrier;
use dvs_container::{Container, ContainerSpec, Network};
use dvs_dvk::Endpoint;
use dvs_fs_client::Client;
use dvs_linux::adapters::ContainerLauncher;
use dvs_linux::ports::{Carry, Connections};
use dvs_linux::tree_files::TreeFiles;
use dvs_linux::{Config, Parts, Personality};
use dvs_pm::placement::Policy;
use dvs_sys::clock;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// The sandbox and services of one node that a supervisor is connected to.
pub(super) struct Services<'a> {
    /// The container's name, for error messages.
    pub(super) name: &'a str,
    pub(super) node: u16,
    pub(super) policy: Policy,
    /// The spec that the sandbox was created with; after a takeover, by an earlier daemon.
    pub(super) spec: &'a ContainerSpec,
    pub(super) container: &'a Container,
    pub(super) client: &'a Arc<Client>,
    pub(super) carrier: &'a Arc<Carrier>,
    /// The supervisor's own endpoint.
    pub(super) endpoint: &'a Endpoint,
    /// The endpoints of the supervisors on the other nodes.
    pub(super) peers: &'a Arc<Directory>,
    pub(super) network: Option<&'a NetPart>,
    pub(super) streams: Option<&'a StreamPart>,
    pub(super) gate: &'a Arc<MessageGate>,
    /// Takeover state, if the container outlives its daemon.
    pub(super) lasting: Option<&'a Lasting>,
}

/// Starts the supervisor.
///
/// # Errors
/// The seccomp listener, the takeover journal or the supervisor's threads cannot be set up.
pub(super) fn start(services: Services<'_>) -> Result<Arc<Personality>, Failure> {
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        Failure::new(format!("container {}: {what}: {error}", services.name))
    };
    let listener = services.container.listener.as_fd().try_clone_to_owned();
    let listener = listener.map_err(|error| failed("its listener", &error))?;
    let config = Config {
        node: services.node,
        // Above every placement number of an earlier incarnation of this node.
        first_placement: u64::try_from(clock::real()).unwrap_or(1),
        policy: services.policy,
        exec_cookie: services.spec.exec_cookie,
        traps: services.spec.traps.contains(&(libc::SYS_execve as u32)),
    };
    let parts = parts(&services, listener);
    let started = match services.lasting {
        Some(lasting) => {
            let calls = lasting.calls().map_err(|error| failed("its calls", &error))?;
            Personality::start_lasting(config, parts, calls)
        }
        None => Personality::start(config, parts),
    };
    let personality = started.map_err(|error| failed("its personality", &error))?;
    let weak = Arc::downgrade(&personality);
    services.carrier.on_double_read(Arc::new(move |program| {
        weak.upgrade().inspect(|it| it.end_for_double_read(program));
    }));
    Ok(personality)
}

/// Adapts the node's services to the personality's ports.
fn parts(services: &Services<'_>, listener: OwnedFd) -> Parts {
    let Services { spec, container, client, carrier, endpoint, peers, network, streams, .. } =
        *services;
    Parts {
        listener: listener.into(),
        init: container.init,
        launcher: Arc::new(ContainerLauncher {
            launcher: container.launcher.clone(),
            init: container.init,
            launcher_pid: container.launcher_pid,
        }),
        carry: Arc::clone(carrier) as Arc<dyn Carry>,
        peers: Arc::new(LinuxLinks::new(endpoint.clone(), Arc::clone(peers))),
        files: Arc::new(TreeFiles::new(Arc::clone(client))),
        network: network.map(|network| Arc::clone(&network.member) as Arc<dyn dvs_net::Sockets>),
        connections: streams.map(|part| {
            Arc::new(Outward {
                streams: Arc::clone(&part.streams),
                gate: Arc::clone(services.gate),
                directory: Arc::clone(&part.directory),
                launcher: container.launcher.clone(),
                uids: id_map(&spec.users),
                gids: id_map(&spec.groups),
                datagrams: Arc::clone(&part.datagrams.datagrams),
                shares_network: spec.network == Network::Host,
            }) as Arc<dyn Connections>
        }),
    }
}
