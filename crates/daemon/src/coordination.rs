//! The daemon's side of the cluster's consensus, and of commands from other hosts.

use crate::peers;
use crate::state::Host;
use dvs_api::coordination::{ConsensusRequest, Status};
use dvs_api::error::reason;
use dvs_api::level::Level;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_cluster::coordinator::{Coordinator, Daemon};
use dvs_cluster::membership::store::Store;
use dvs_container::KeeperProgram;
use dvs_store::folders::{Folders, RUN_VARIABLE, STATE_VARIABLE, private_folder};
use dvs_sys::runner::{Session, set_up_child};
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

impl Host {
    /// The coordinator. A member starts it with the daemon, and any other node on first use.
    pub(crate) fn coordinator(self: &Arc<Self>) -> Result<Arc<Coordinator>, Failure> {
        let (mut slot, config) = (lock(&self.coordinator), self.config());
        if self.is_stopping() {
            return Err(Failure::new(format!("node {} is stopping", config.name)));
        }
        if let Some(coordinator) = &*slot {
            return Ok(Arc::clone(coordinator));
        }
        let path = if config.member {
            Some(Store::below(&config.state).log())
        } else if config.session.is_none() {
            private_folder(&config.state)?;
            Some(config.state.join(format!("keys-{}", config.name)))
        } else {
            None
        };
        let started = Coordinator::start(
            self.dvk(),
            self.membership().cloned(),
            path,
            Arc::downgrade(self) as _,
        )?;
        Ok(Arc::clone(slot.insert(started)))
    }
}

impl Daemon for Host {
    fn roster_changed(&self) {
        self.shims().spread_trust(self);
        for (node, name, _) in self.membership().iter().flat_map(|membership| membership.members())
        {
            self.name_node(node, name);
        }
    }

    fn has_container(&self, id: u64) -> bool {
        let config = self.config();
        // By its folder, so that a record that fails to load does not cost a container its keys.
        let record = dvs_store::record::folder_of_node(&config.state, &config.name)
            .join(format!("{id:016x}"));
        record.try_exists().unwrap_or(true)
            || config.session.is_some()
            || self.shims().missing(self, vec![id]).is_empty()
    }

    fn level_of(&self, node: u16) -> Option<Level> {
        self.reported_level(node)
    }

    fn control_socket(&self) -> std::path::PathBuf {
        dvs_api::client::control_socket(&self.config().folder)
    }
}

/// Answers an operator's request about the cluster.
pub(crate) fn manage(
    host: &Arc<Host>,
    request: &ConsensusRequest,
    file: Option<OwnedFd>,
) -> Result<Status, Failure> {
    let coordinator = host.coordinator()?;
    let file =
        file.map(File::from).ok_or_else(|| Failure::new("the request came without its file"));
    match *request {
        ConsensusRequest::Status => {}
        ConsensusRequest::SetLostAfter(time) => coordinator.set_lost_after(time)?,
        ConsensusRequest::Backup => coordinator.backup(file?)?,
        ConsensusRequest::Restore { force } => coordinator.restore(file?, force)?,
        ConsensusRequest::Recover { force } => coordinator.recover(force)?,
    }
    coordinator.status()
}

/// Opens a control connection to the member with this name.
pub(crate) fn tunnel(host: &Arc<Host>, name: &str) -> Result<UnixStream, Failure> {
    let member = peers::membership(host)?.members().into_iter().find(|(_, known, _)| known == name);
    let (node, ..) = member.ok_or_else(|| {
        Failure::new(format!("no node of the cluster is called {name}; see: dvs node ls"))
    })?;
    host.coordinator()?.tunnel(node)
}

/// Starts the process that runs another host's command. It speaks on `stream` only after the client has.
pub(crate) fn serve_command(host: &Host, stream: &UnixStream) -> Result<Child, Failure> {
    let folders = Folders::of_node(host.config());
    let start = || {
        let binary = KeeperProgram::own()?.binary;
        let mut command = Command::new(format!("/proc/self/fd/{}", binary.as_raw_fd()));
        command.arg0("dvs").args(["internal", "serve-command"]);
        command.env(RUN_VARIABLE, &folders.run).env(STATE_VARIABLE, &folders.state);
        set_up_child(&mut command, Session::New);
        command.stdin(OwnedFd::from(stream.try_clone()?)).stdout(Stdio::null()).spawn()
    };
    start().map_err(|error| {
        Failure::new(format!(
            "node {} cannot run the command: {}",
            host.config().name,
            reason(&error)
        ))
    })
}
