//! The container that a shim serves: its start, what the daemon does to it, its end.
//!
//! It has a [`Host`] of its own, which knows this container alone and is linked to the container's other shims only.

use super::assignment::Duty;
use super::channel::{Line, Reply};
use super::messages::{
    Action, Assignment, First, Greeting, LEVEL, Layout, MOUNTS, MOVABLE, Question, RESIZABLE,
    Report, Role, TAPPED,
};
use super::process::{Busy, Shim};
use super::spawn;
use crate::state::{Host, can_grow, new_incarnation};
use crate::{control, peers};
use dvs_api::error::reason;
use dvs_api::protocol::{Ended, EndedHow, Failure, LinkInfo, ProgramOptions};
use dvs_api::sync::lock;
use dvs_api::wire::{self, WireError};
use dvs_cluster::membership::Trust;
use dvs_dvk::{Accepted, Node, NodeConfig};
use dvs_runtime::handle::{Program, Started};
use dvs_runtime::home::{Follower, Home, Notify};
use dvs_store::folders::container_folder;
use dvs_sys::descriptor;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

/// How long a shim waits for the home to ask for its part, milliseconds.
const JOIN_PATIENCE: u32 = 30_000;

/// See the module.
pub(super) struct Job {
    pub(super) id: u64,
    pub(super) role: Role,
    assignment: Mutex<Assignment>,
    /// The container has other nodes or may get them.
    spans_nodes: bool,
    host: Arc<Host>,
    /// Tells commands that it is here while there is no daemon to ask.
    mark: PathBuf,
    /// See [`Action::Keep`].
    kept: OnceLock<(Layout, Vec<OwnedFd>)>,
    outcome: OnceLock<EndedHow>,
    /// What the daemon knows of its links.
    traffic: Mutex<Vec<LinkInfo>>,
}

/// Begins to serve a container; see [`super::messages::Order::Serve`].
pub(super) fn begin(
    shim: &Arc<Shim>,
    (assignment, trust, first): (Assignment, Option<Trust>, Option<First>),
    mut descriptors: Vec<OwnedFd>,
    reply: Reply,
) -> Result<(), Failure> {
    let Assignment { id, role, .. } = assignment;
    // A node that returns to a container needs a higher incarnation than it had, whichever shim serves it.
    let incarnation = if role == Role::Part { new_incarnation() } else { shim.incarnation };
    let spans_nodes =
        assignment.members.len() > 1 || first.as_ref().is_some_and(|it| can_grow(&it.options));
    // The route is said in the clear, the proof is not.
    let links = NodeConfig {
        route: Some(id),
        proof: id.to_le_bytes().to_vec(),
        ..crate::state::link_config(&shim.config, incarnation)
    };
    let level = first.as_ref().map(|first| first.level).unwrap_or_default();
    let duty = Duty::new(shim, &assignment, level);
    let host = Host::for_shim(
        shim.config.clone(),
        Node::new(links),
        shim.machine.clone(),
        &shim.warm,
        duty,
    )?;
    let mark = container_folder(&shim.config.folder, &format!("{id:x}"));
    if let Err(error) =
        std::fs::write(&mark, format!("{RESIZABLE}{MOVABLE}{TAPPED}{MOUNTS}{LEVEL}{level}\n"))
    {
        log::warn!("cannot write {}: {}", mark.display(), reason(&error));
    }
    let job = Arc::new(Job {
        id,
        role,
        assignment: Mutex::new(assignment),
        spans_nodes,
        host,
        mark,
        kept: OnceLock::new(),
        outcome: OnceLock::new(),
        traffic: Mutex::default(),
    });
    trust.into_iter().for_each(|trust| job.trust(trust));
    shim.take(Arc::clone(&job));
    let (shim, busy) = (Arc::clone(shim), shim.busy());
    let command = descriptors.pop_if(|_| role == Role::Followed);
    let spawned = spawn("container", move || match (first, command) {
        (Some(first), Some(command)) => {
            job.followed(&shim, first, descriptors, &command.into(), busy);
        }
        (Some(first), None) => job.detached(&shim, first, descriptors, reply),
        (None, _) => job.part(&shim),
    });
    spawned.then_some(()).ok_or_else(|| Failure::new("no thread for a container"))
}

impl Job {
    /// Makes the container and starts its first program.
    fn start(
        &self,
        shim: &Shim,
        first: First,
        descriptors: Vec<OwnedFd>,
        notify: Notify,
    ) -> Result<Started, Failure> {
        let First { options, program, kept, .. } = first;
        let linked = self.host.duty().map_or(Ok(()), |duty| {
            duty.link(&self.host)?;
            duty.replicas.open(&self.host, self.id, &options, kept.as_deref())
        });
        linked
            .and_then(|()| self.host.run(options, program, descriptors, notify, kept))
            .inspect_err(|_| {
                self.host.end();
                shim.ended(self.id, None);
            })
    }

    fn followed(
        self: Arc<Self>,
        shim: &Arc<Shim>,
        first: First,
        descriptors: Vec<OwnedFd>,
        command: &UnixStream,
        busy: Busy,
    ) {
        control::take_over(command, busy, |notify| {
            let started = self.start(shim, first, descriptors, notify)?;
            Ok(Watched::around(started, shim, Some(self)))
        });
    }

    fn detached(&self, shim: &Arc<Shim>, first: First, descriptors: Vec<OwnedFd>, reply: Reply) {
        let started = self.start(shim, first, descriptors, Box::new(|text| log::warn!("{text}")));
        let terminal = started.as_ref().ok().and_then(|it| Some(it.terminal.as_ref()?.as_fd()));
        reply.send(&started.as_ref().map(|it| (it.pid, &it.warnings)), terminal);
        if let Ok(started) = started {
            shim.retire();
            let ended = started.program.wait();
            shim.ended(self.id, Some(ended.how));
            self.host.end();
        }
    }

    /// The home builds and ends the part by its own calls; this waits until the home is gone, or never came.
    fn part(&self, shim: &Shim) {
        if let Some(duty) = self.host.duty() {
            duty.link_back(&self.host);
        }
        let stopped = || descriptor::wait_readable(self.host.stopping(), Some(JOIN_PATIENCE));
        while matches!(stopped(), Ok(false)) && self.host.parts() > 0 {}
        self.end(shim);
    }

    /// Ends it by force. At a home, who follows the first program tells the daemon.
    pub(super) fn end(&self, shim: &Shim) {
        self.host.stop();
        self.host.end();
        self.close_replicas();
        if self.role == Role::Part && shim.serves(self) {
            shim.ended(self.id, None);
        }
    }

    /// Does what the daemon says: in order what takes no time, the rest on threads of their own.
    pub(super) fn obey(
        self: Arc<Self>,
        shim: &Arc<Shim>,
        action: Action,
        mut descriptors: Vec<OwnedFd>,
        reply: Reply,
    ) {
        let (shim, busy) = (Arc::clone(shim), shim.busy());
        match action {
            Action::Link { tcp } => match descriptors.pop() {
                Some(socket) if tcp => self.host.dvk().take_routed(Accepted::Tcp(socket.into())),
                Some(socket) => self.host.dvk().take_routed(Accepted::Unix(socket.into())),
                None => {}
            },
            Action::Trust(trust) => self.trust(*trust),
            Action::GiveUp(node) => self.host.dvk().give_up(node),
            Action::Keep(layout) => drop(self.kept.set((layout, descriptors))),
            Action::Rename(to) => {
                self.home().inspect(|home| home.rename(&to));
                lock(&self.assignment).name = to;
            }
            Action::Resident(resident) => lock(&self.assignment).resident = resident,
            Action::Relink => {
                spawn("relink", move || {
                    peers::relink(self.host.dvk());
                    reply.send(&(), None);
                });
            }
            Action::End => {
                spawn("end", move || {
                    self.end(&shim);
                    reply.send(&(), None);
                    drop(busy);
                });
            }
            Action::Exec(program) => {
                spawn("exec", move || self.exec(&shim, &program, descriptors, (reply, busy)));
            }
            Action::CheckCopies(id, damaged) => {
                spawn("check", move || {
                    self.host
                        .duty()
                        .inspect(|duty| reply.send(&duty.replicas.check(id, &damaged), None));
                });
            }
            Action::SuspendLive(folder) => {
                if let Some((home, pages)) = self.home().zip(descriptors.pop()) {
                    spawn("suspend", move || {
                        reply.send(&home.suspend_live(&folder, pages), None);
                        drop(busy);
                    });
                }
            }
            Action::Periodic(order) => {
                if let Some((home, pages)) = self.home().zip(descriptors.pop()) {
                    spawn("checkpoint", move || {
                        let checkpoint =
                            |duty: &Duty| duty.replicas.checkpoint(&home, &order, pages);
                        self.host.duty().map(checkpoint).inspect(|saved| reply.send(saved, None));
                        drop(busy);
                    });
                }
            }
            Action::Ask(question) => {
                if let Some(home) = self.home() {
                    spawn("asked", move || {
                        answer(&home, question, reply);
                        drop(busy);
                    });
                }
            }
        }
    }

    pub(super) fn close_replicas(&self) {
        self.host.duty().inspect(|duty| duty.replicas.close());
    }

    fn home(&self) -> Option<Arc<Home>> {
        self.host.home_of(self.id)
    }

    fn exec(
        &self,
        shim: &Arc<Shim>,
        program: &ProgramOptions,
        mut descriptors: Vec<OwnedFd>,
        (reply, busy): (Reply, Busy),
    ) {
        let Some((home, command)) = self.home().zip(descriptors.pop()) else { return };
        control::take_over(&command.into(), busy, move |_| {
            let started = home.exec(program, descriptors, Follower::Daemon);
            reply.send(&started.is_ok(), None);
            Ok(Watched::around(started?, shim, None))
        });
    }

    fn trust(&self, trust: Trust) {
        self.host.dvk().set_revoked(trust.revoked);
        if let Err(error) = self.host.dvk().set_credentials(&trust.identity.credentials(), None) {
            log::error!("{error}");
        }
    }

    /// False for a detached container whose output no other daemon could go on with.
    pub(super) fn outlives_daemon(&self) -> bool {
        self.role != Role::Detached || self.kept.get().is_some()
    }

    /// Tells a new daemon of it.
    pub(super) fn greet(&self, daemon: &UnixStream) -> Result<(), WireError> {
        lock(&self.traffic).clear();
        let mut assignment = lock(&self.assignment).clone();
        self.host.duty().inspect(|duty| assignment.members = duty.ways());
        let greeting = Greeting {
            assignment,
            streams: self.kept.get().map(|(layout, _)| layout.clone()).unwrap_or_default(),
            outcome: self.outcome.get().cloned(),
        };
        let kept = self.kept.get().into_iter().flat_map(|(_, kept)| kept);
        wire::send(daemon, &greeting, &kept.map(AsFd::as_fd).collect::<Vec<_>>())
    }

    /// Tells the figures of its links, if they have changed; false: it will never have any.
    pub(super) fn tell_traffic(&self, line: &Line) -> bool {
        let mut told = lock(&self.traffic);
        let links = peers::links(self.host.dvk());
        if links != *told && line.offer(&Report::Traffic(links.clone()), &[]) {
            *told = links;
        }
        self.spans_nodes
    }

    pub(super) fn set_outcome(&self, outcome: EndedHow) {
        self.outcome.get_or_init(|| outcome);
    }

    /// It is here no more.
    pub(super) fn unmark(&self) {
        if let Err(error) = std::fs::remove_file(&self.mark) {
            log::debug!("{}: {error}", self.mark.display());
        }
    }
}

fn answer(home: &Arc<Home>, question: Question, reply: Reply) {
    match question {
        Question::Mounts => reply.send(&home.mounts(), None),
        Question::Facts => reply.send(&home.facts(), None),
        Question::SignalFirst { signal, group } => {
            reply.send(&home.signal_first(signal, group), None);
        }
        Question::Freeze(frozen) => reply.send(&home.freeze(frozen), None),
        Question::Migrate(request) => reply.send(&home.migrate(&request), None),
        Question::Checkpoint { name, leave_running } => {
            reply.send(&home.checkpoint(&name, leave_running), None);
        }
        Question::Resize(size) => reply.send(&home.resize(&size), None),
        Question::Vacate(node) => reply.send(&home.vacate(node), None),
        Question::Suspend(folder) => reply.send(&home.suspend(&folder), None),
        Question::Usage => reply.send(&home.usage(), None),
        Question::Limit(limits) => reply.send(&home.limit(&limits), None),
        Question::Processes => reply.send(&home.processes(), None),
        Question::ChangeNetworks(change) => reply.send(&home.change_networks(&change), None),
        Question::ConnectFor { dial, client } => {
            reply.connection(
                &home.part().connect_for(dial, client).map_err(std::io::Error::from_raw_os_error),
            );
        }
    }
}

/// A program that a command follows: the shim stays until the command was told of its end.
struct Watched {
    program: Arc<dyn Program>,
    shim: Arc<Shim>,
    /// What ends with it.
    first_of: Option<Arc<Job>>,
    busy: Mutex<Option<Busy>>,
}

impl Watched {
    fn around(started: Started, shim: &Arc<Shim>, first_of: Option<Arc<Job>>) -> Started {
        let busy = Mutex::new(Some(shim.busy()));
        let watched = Watched { program: started.program, shim: Arc::clone(shim), first_of, busy };
        Started { program: Arc::new(watched), ..started }
    }
}

impl Program for Watched {
    fn signal(&self, signal: i32, group: bool) {
        self.program.signal(signal, group);
    }

    fn outcome(&self) -> EndedHow {
        self.program.outcome()
    }

    fn seen_to_end(&self) -> Ended {
        let ended = self.program.seen_to_end();
        if let Some(job) = &self.first_of {
            self.shim.ended(job.id, Some(ended.how.clone()));
        }
        ended
    }

    fn wait(&self) -> Ended {
        let ended = self.program.wait();
        if let Some(job) = &self.first_of {
            job.host.end();
        }
        lock(&self.busy).take();
        ended
    }

    fn end_now(&self) {
        self.program.end_now();
    }

    fn detach(&self) {
        self.program.detach();
    }

    fn abandon(&self) {
        self.program.abandon();
    }
}
