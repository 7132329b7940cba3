//! How a new container gets its shims: the home's daemon has the others assign theirs, then assigns its own, which
//! links to them and makes the container as a daemon would.

use super::channel::Pending;
use super::messages::{Assignment, First, Member, Role};
use super::peers::tell_lost;
use super::remote::Remote;
use crate::state::{Host, can_grow};
use dvs_api::error::reason;
use dvs_api::guest::Vos;
use dvs_api::names;
use dvs_api::protocol::{ContainerOptions, Failure, ProgramOptions};
use dvs_api::settings::Settings;
use dvs_runtime::handle::Started;
use dvs_runtime::messages::{Answer, Call};
use dvs_runtime::net::neighbours::Resident;
use dvs_runtime::takeover::Lasting;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long another daemon may take to assign a shim.
const ASSIGN_PATIENCE: Duration = Duration::from_secs(15);
/// How long a detached container may take to start; its steps have shorter bounds of their own.
const START_PATIENCE: Duration = Duration::from_secs(100);

/// Numbers and names of a container's nodes, the home first.
type Nodes = Vec<(u16, String)>;

impl Host {
    /// The nodes of a new container, if shims are to serve it. Not where daemons end with their command anyway, nor
    /// for a detached Linux container that stays on one node, which has a journal. A takeover from the journal would
    /// close a native guest's endpoints, and an upgrade replaces the files of every runner. It would also lose the
    /// start times and usage of processes that were restored from a checkpoint. `kept` are a detached container's files.
    pub(crate) fn nodes_for_shims(
        &self,
        options: &ContainerOptions,
        kept: Option<&Path>,
    ) -> Option<Nodes> {
        if self.config().session.is_some() || self.duty().is_some() {
            return None;
        }
        let lacks_journal =
            Settings::of(options).is_ok_and(|it| it.vos != Vos::Linux || it.needs_fence());
        let is_restored = |files| dvs_store::checkpoints::being_restored(files).is_some();
        let needs_shim = kept.is_none_or(is_restored) || lacks_journal || can_grow(options);
        self.members(options).ok().filter(|nodes| needs_shim || nodes.len() > 1)
    }

    /// Has a shim run a container for a command, and answer it.
    ///
    /// # Errors
    /// When no shim has got the connection.
    pub(crate) fn run_for_command(
        self: &Arc<Self>,
        nodes: &Nodes,
        (options, program): (ContainerOptions, ProgramOptions),
        descriptors: &[OwnedFd],
        command: BorrowedFd<'_>,
    ) -> Result<(), Failure> {
        let all: Vec<_> = descriptors.iter().map(AsFd::as_fd).chain([command]).collect();
        self.assign_all(
            nodes,
            First { options, program, kept: None, level: self.common_level() },
            &all,
        )
        .map(drop)
    }

    /// As [`Host::run`] for a detached container.
    pub(crate) fn run_kept(
        self: &Arc<Self>,
        nodes: &Nodes,
        (options, program): (ContainerOptions, ProgramOptions),
        descriptors: &[OwnedFd],
        kept: PathBuf,
    ) -> Result<Started, Failure> {
        let lasting = Lasting::new().map_err(|error| {
            Failure::new(format!("the journal of its output: {}", reason(&error)))
        })?;
        let all: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
        let (remote, pending) = self.assign_all(
            nodes,
            First { options, program, kept: Some(kept), level: self.common_level() },
            &all,
        )?;
        remote.set_lasting(lasting);
        let failure = match pending.wait(START_PATIENCE) {
            Ok((Ok((pid, warnings)), terminal)) => {
                return Ok(Started { warnings, terminal, ..remote.first(self, pid) });
            }
            Ok((Err(failure), _)) => failure,
            Err(error) => {
                remote.child.kill();
                remote.failure(&error)
            }
        };
        self.release(remote.id());
        Err(failure)
    }

    fn assign_all(
        self: &Arc<Self>,
        nodes: &Nodes,
        mut first: First,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(Arc<Remote>, Pending), Failure> {
        let (name, dc) = self.reserve(first.options.name.as_deref(), first.kept.is_some())?;
        first.options.name = Some(name.clone());
        let others: Vec<u16> = nodes.iter().skip(1).map(|(node, _)| *node).collect();
        let assigned = self
            .prepare_copies(&first.options)
            .and_then(|()| self.assign_others(&others, (dc, &name), nodes))
            .and_then(|()| {
                let role = if first.kept.is_some() { Role::Detached } else { Role::Followed };
                let resident = Resident::of(&self.config().state, &name, &first.options);
                let assignment =
                    Assignment { id: dc, name, role, members: self.ways_to(nodes), resident };
                self.shims().assign(self, &assignment, Some(first), descriptors)
            });
        assigned.inspect_err(|_| {
            tell_lost(self, dc, &others);
            self.release(dc);
        })
    }

    /// Has other daemons assign shims to a container on `nodes`.
    pub(super) fn assign_others(
        &self,
        others: &[u16],
        (dc, name): (u64, &str),
        nodes: &Nodes,
    ) -> Result<(), Failure> {
        let call = || Call::Assign { dc, name: name.to_owned(), nodes: nodes.clone() };
        let answers = self.ask_all(others, ASSIGN_PATIENCE, call).wait();
        let failed = answers.iter().find(|(_, answer)| !matches!(answer, Ok(Answer::Done)));
        failed.map_or(Ok(()), |(node, answer)| Err(self.failure(*node, answer)))
    }

    /// Assigns a shim to a container whose home is the node that asks.
    ///
    /// # Errors
    /// When the question is wrong, or there is no shim.
    pub(crate) fn assign_part(
        self: &Arc<Self>,
        from: u16,
        (id, name): (u64, String),
        nodes: &Nodes,
    ) -> Result<(), Failure> {
        // They become parts of paths.
        nodes.iter().try_for_each(|(_, name)| names::check("node", name))?;
        let fits = nodes.len() <= dvs_pm::messages::MAX_MEMBERS
            && nodes.first().is_some_and(|(home, _)| *home == from)
            && self.config().session.is_none()
            && self.duty().is_none();
        if !fits || self.shims().get(id).is_some() {
            let own = &self.config().name;
            return Err(Failure::new(format!(
                "node {own} refuses to join container {id:x} from node {from}"
            )));
        }
        let assignment =
            Assignment { id, name, role: Role::Part, members: self.ways_to(nodes), resident: None };
        self.shims().assign(self, &assignment, None, &[]).map(drop)
    }

    pub(super) fn ways_to(&self, nodes: &Nodes) -> Vec<Member> {
        let hosts = self.membership().map(|membership| membership.members()).unwrap_or_default();
        let member = |(node, name): &(u16, String)| {
            let address = hosts.iter().find(|host| host.0 == *node).and_then(|host| host.2);
            Member { node: *node, name: name.clone(), address }
        };
        nodes.iter().map(member).collect()
    }
}
