//! The Linux guest: unmodified programs, placed on the container's nodes at `exec`.

use super::{Command, Guest, Services};
use crate::net::socket_proxy::Outward;
use crate::sandbox::id_map;
use crate::transport::LinuxLinks;
use dvs_api::protocol::{Failure, Text};
use dvs_container::{Network, RootSpec};
use dvs_linux::adapters::ContainerLauncher;
use dvs_linux::ports::{Carry, Connections};
use dvs_linux::tree_files::TreeFiles;
use dvs_linux::{Config, Parts, Personality, traps};
use dvs_sys::clock;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

pub(super) struct Linux;

impl Guest for Linux {
    fn root(&self) -> RootSpec {
        RootSpec::Fuse { max_read: None }
    }

    fn traps(&self, alone: bool) -> Vec<u32> {
        traps::numbers(alone)
    }

    fn spreads(&self) -> bool {
        true
    }

    fn launch(&self, mut command: Command, single_id: bool) -> Command {
        // As root, `tar` restores file owners, which fails if only one id is mapped. Any
        // descendant may run `tar`, so every command gets the variable, whatever its name.
        let environment = &mut command.environment;
        if single_id && !environment.iter().any(|text| text.0.starts_with(b"TAR_OPTIONS=")) {
            environment.push(Text(b"TAR_OPTIONS=--no-same-owner".to_vec()));
        }
        command
    }

    fn start_supervisor(&self, services: Services<'_>) -> Result<Arc<Personality>, Failure> {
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
            traps: services.spec.traps != self.traps(true),
        };
        let parts = parts(&services, listener);
        let started = match services.lasting {
            Some(lasting) => {
                let calls = lasting.calls().map_err(|error| failed("its calls", &error))?;
                Personality::start_lasting(config, parts, calls)
            }
            None => Personality::start(config, parts),
        };
        started.map_err(|error| failed("its personality", &error))
    }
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
