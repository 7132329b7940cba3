//! A container in a shim, as its node's daemon has it.

use super::child::Child;
use super::messages::{
    Action, Assignment, LEVEL, Layout, MOUNTS, MOVABLE, Member, Order, Question, RESIZABLE, Role,
    TAPPED,
};
use crate::resizing::RESIZE_TIMEOUT;
use crate::state::Host;
use dvs_api::level::Level;
use dvs_api::manage::{NewLimits, NewSize, Usage};
use dvs_api::migration::{Migration, MigrationRequest};
use dvs_api::network::NetworkChange;
use dvs_api::protocol::{EndedHow, Failure, ProcessInfo, ProgramOptions};
use dvs_api::sync::lock;
use dvs_api::wire::WireError;
use dvs_api::{Error, ErrorKind};
use dvs_journal::Journal;
use dvs_net::outside::neighbours::{Dial, Neighbours};
use dvs_runtime::home::Facts;
use dvs_runtime::net::neighbours::{Reach, Resident};
use dvs_runtime::takeover::{KeptStreams, Lasting};
use dvs_store::folders::{container_folder, programs_socket};
use serde::de::DeserializeOwned;
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// How long a shim may take for what involves the container's other nodes, which it waits 30 s for.
const PATIENCE: Duration = Duration::from_secs(40);
/// How long it may take for what it knows by itself.
const FACTS_PATIENCE: Duration = Duration::from_secs(5);
/// How long it may take to write all memory and files of its container.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3600);

/// See the module.
pub(crate) struct Remote {
    pub(super) child: Arc<Child>,
    assignment: Assignment,
    name: Mutex<String>,
    /// Its present nodes, the home first.
    members: Mutex<Vec<Member>>,
    /// Asked for once: lists are not to wait for every shim.
    facts: Mutex<Option<Facts>>,
    outcome: OnceLock<EndedHow>,
    neighbours: OnceLock<Arc<dyn Neighbours>>,
    /// The link in the node's folder to the socket at which programs of the host attach.
    socket: PathBuf,
    /// Of a detached container: the journal that says how far its output was kept.
    lasting: OnceLock<Arc<Lasting>>,
    /// Its streams as an earlier daemon has left them, until they are claimed.
    streams: Mutex<Option<KeptStreams>>,
}

impl Remote {
    /// Makes it known in named networks and to programs of the host.
    pub(super) fn new(host: &Host, child: Arc<Child>, assignment: Assignment) -> Arc<Remote> {
        let socket = programs_socket(&host.config().folder, assignment.id);
        // After a crash it is there already.
        if let Err(error) =
            std::os::unix::fs::symlink(programs_socket(&child.folder, assignment.id), &socket)
        {
            log::debug!("{}: {error}", socket.display());
        }
        let remote = Arc::new(Remote {
            child,
            name: Mutex::new(assignment.name.clone()),
            members: Mutex::new(assignment.members.clone()),
            assignment,
            facts: Mutex::default(),
            outcome: OnceLock::new(),
            neighbours: OnceLock::new(),
            socket,
            lasting: OnceLock::new(),
            streams: Mutex::default(),
        });
        if let Some(resident) = remote.assignment.resident.clone() {
            match host.neighbourhood().join(remote.id(), resident, &remote) {
                Ok(neighbours) => drop(remote.neighbours.set(neighbours)),
                Err(why) => log::error!("container {}: {why}", remote.name()),
            }
        }
        remote
    }

    /// Programs of the host find it no more.
    pub(super) fn withdraw(&self) {
        if let Err(error) = std::fs::remove_file(&self.socket) {
            log::debug!("{}: {error}", self.socket.display());
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.assignment.id
    }

    pub(super) fn role(&self) -> Role {
        self.assignment.role
    }

    /// The home first.
    pub(super) fn nodes(&self) -> Vec<u16> {
        lock(&self.members).iter().map(|member| member.node).collect()
    }

    pub(crate) fn home(&self) -> u16 {
        self.assignment.members.first().map_or(0, |home| home.node)
    }

    pub(super) fn set_members(&self, members: Vec<Member>) {
        *lock(&self.members) = members;
        self.forget_facts();
    }

    /// Something has happened that may have changed them.
    pub(super) fn forget_facts(&self) {
        lock(&self.facts).take();
    }

    pub(crate) fn node_names(&self) -> Vec<String> {
        lock(&self.members).iter().map(|member| member.name.clone()).collect()
    }

    pub(super) fn neighbours(&self) -> Option<Arc<dyn Neighbours>> {
        self.neighbours.get().cloned()
    }

    pub(crate) fn name(&self) -> String {
        lock(&self.name).clone()
    }

    pub(crate) fn rename(&self, to: &str) {
        to.clone_into(&mut lock(&self.name));
        self.post(Action::Rename(to.to_owned()), &[]);
    }

    pub(super) fn post(&self, action: Action, descriptors: &[BorrowedFd<'_>]) {
        if let Err(error) = self.child.line.post(&Order::About(self.id(), action), descriptors) {
            log::debug!("{}", self.failure(&error));
        }
    }

    pub(super) fn call<T: DeserializeOwned>(&self, action: Action) -> Result<T, WireError> {
        let patience = match action {
            Action::Ask(Question::Facts) => FACTS_PATIENCE,
            Action::Ask(Question::Checkpoint { .. } | Question::Suspend(_))
            | Action::CheckCopies(..) => CHECKPOINT_TIMEOUT,
            Action::Ask(Question::Resize(_) | Question::Vacate(_)) => RESIZE_TIMEOUT,
            _ => PATIENCE,
        };
        Ok(self.child.line.call(&Order::About(self.id(), action), &[])?.wait(patience)?.0)
    }

    fn ask<T: DeserializeOwned>(&self, question: Question) -> Result<T, Failure> {
        self.call(Action::Ask(question)).map_err(|error| self.failure(&error))
    }

    pub(super) fn failure(&self, error: &WireError) -> Failure {
        let name = self.name();
        Failure::new(match error {
            WireError::Closed => {
                format!("container {name} has not started yet, or has exited; see: dvs ls -a")
            }
            other => format!(
                "the shim of container {name} does not answer ({other}); remove the container: dvs rm -f {name}"
            ),
        })
    }

    /// None while it is being made.
    pub(crate) fn facts(&self) -> Option<Facts> {
        let mut known = lock(&self.facts);
        if known.as_ref().is_none_or(|facts| facts.pid.is_none()) {
            *known = self.ask(Question::Facts).ok();
        }
        let mut facts = known.clone()?;
        facts.info.name = self.name();
        Some(facts)
    }

    pub(crate) fn signal_first(&self, signal: i32, group: bool) -> Result<(), Failure> {
        self.ask(Question::SignalFirst { signal, group })?
    }

    pub(crate) fn freeze(&self, frozen: bool) -> Result<(), Failure> {
        let done = self.ask(Question::Freeze(frozen));
        lock(&self.facts).take();
        done?
    }

    pub(crate) fn migrate(&self, request: &MigrationRequest) -> Result<Migration, Error> {
        if matches!(request, MigrationRequest::StartOnAnyCpu { .. })
            && self.level() < Level::VERIFIED
        {
            let name = self.name();
            return Err(ErrorKind::Conflict.error(format!(
                "container {name} was started beside an older dvs, which has no --ignore-cpu"
            )));
        }
        let answer = self.ask(Question::Migrate(request.clone()));
        answer.map_err(|failure| ErrorKind::Unavailable.wrap(failure))?
    }

    pub(crate) fn checkpoint(&self, name: &str, leave_running: bool) -> Result<(), Error> {
        let answer = self.ask(Question::Checkpoint { name: name.to_owned(), leave_running });
        answer.map_err(|failure| ErrorKind::Unavailable.wrap(failure))?
    }

    pub(crate) fn resize(&self, size: &NewSize) -> Result<(), Error> {
        self.check_knows(RESIZABLE).map_err(|failure| ErrorKind::Conflict.wrap(failure))?;
        let answer = self.ask(Question::Resize(size.clone()));
        self.forget_facts();
        answer.map_err(|failure| ErrorKind::Unavailable.wrap(failure))?
    }

    pub(crate) fn vacate(&self, node: u16) -> Result<Vec<String>, Failure> {
        self.check_knows(RESIZABLE)?;
        self.ask(Question::Vacate(node))
    }

    pub(crate) fn suspend(&self, folder: &std::path::Path) -> Result<(), Error> {
        self.check_knows(MOVABLE)?;
        self.ask(Question::Suspend(folder.into()))?
    }

    pub(crate) fn suspend_live(
        &self,
        folder: &std::path::Path,
        pages: OwnedFd,
    ) -> Result<Duration, Error> {
        self.dump(Action::SuspendLive(folder.into()), pages)
    }

    pub(crate) fn checkpoint_periodically(
        &self,
        order: super::PeriodicOrder,
        pages: OwnedFd,
    ) -> Result<(), Error> {
        self.dump(Action::Periodic(order), pages)
    }

    fn dump<T: DeserializeOwned>(&self, action: Action, pages: OwnedFd) -> Result<T, Error> {
        let pending = self.child.line.call(&Order::About(self.id(), action), &[pages.as_fd()]);
        drop(pages);
        pending.and_then(|it| it.wait(CHECKPOINT_TIMEOUT)).map_err(|error| self.failure(&error))?.0
    }

    pub(crate) fn check_copies(
        &self,
        id: u64,
        damaged: Vec<Vec<u8>>,
    ) -> Result<dvs_api::replication::Comparison, Failure> {
        self.call(Action::CheckCopies(id, damaged)).map_err(|error| self.failure(&error))?
    }

    /// The level of a container whose home this shim is.
    pub(crate) fn level(&self) -> Level {
        let level = self.mark().lines().find_map(|line| line.strip_prefix(LEVEL)?.parse().ok());
        level.map_or(Level::BASE, Level)
    }

    /// Whether it reports the changes of volumes to their backups.
    pub(crate) fn has_taps(&self) -> bool {
        self.mark().contains(TAPPED)
    }

    fn mark(&self) -> String {
        let path = container_folder(&self.child.folder, &format!("{:x}", self.id()));
        std::fs::read_to_string(path).unwrap_or_default()
    }

    fn check_knows(&self, feature: &str) -> Result<(), Failure> {
        if self.mark().contains(feature) {
            return Ok(());
        }
        let name = self.name();
        Err(Failure::new(format!(
            "container {name} was started by an older dvs and keeps its nodes; start it again"
        )))
    }

    /// Empty for the shim of an older release.
    pub(crate) fn mounts(&self) -> Vec<dvs_api::mounts::MountWay> {
        self.check_knows(MOUNTS).and_then(|()| self.ask(Question::Mounts)).unwrap_or_default()
    }

    pub(crate) fn usage(&self) -> Vec<Usage> {
        self.ask(Question::Usage).unwrap_or_default()
    }

    pub(crate) fn limit(&self, limits: &NewLimits) -> Result<Vec<String>, Failure> {
        let done = self.ask(Question::Limit(limits.clone()));
        lock(&self.facts).take();
        done?
    }

    pub(crate) fn change_networks(
        self: &Arc<Self>,
        host: &Host,
        change: &NetworkChange,
    ) -> Result<(), Failure> {
        let done = self.ask(Question::ChangeNetworks(change.clone()))?;
        lock(&self.facts).take();
        let resident = Resident::of(
            &host.config().state,
            &self.name(),
            &self.ask::<Facts>(Question::Facts)?.options,
        );
        self.post(Action::Resident(resident.clone()), &[]);
        let neighbours = host
            .neighbourhood()
            .join(self.id(), resident.unwrap_or_default(), self)
            .map_err(Failure::new)?;
        self.neighbours.get_or_init(|| neighbours);
        done
    }

    pub(crate) fn processes(&self) -> Vec<ProcessInfo> {
        self.ask(Question::Processes).unwrap_or_default()
    }

    /// Ends it, and its shim if that does not obey.
    pub(crate) fn end(&self) {
        if matches!(self.call::<()>(Action::End), Err(WireError::Io(_))) && self.outcome().is_none()
        {
            self.child.kill();
        }
    }

    /// Gives a command's connection to the shim, which runs a program and answers there; whether it is known to run.
    ///
    /// # Errors
    /// When the shim will not answer the command.
    pub(crate) fn exec(
        &self,
        program: ProgramOptions,
        descriptors: &[OwnedFd],
        command: BorrowedFd<'_>,
    ) -> Result<bool, Failure> {
        let all: Vec<_> = descriptors.iter().map(AsFd::as_fd).chain([command]).collect();
        let order = Order::About(self.id(), Action::Exec(Box::new(program)));
        let pending = self.child.line.call(&order, &all).map_err(|error| self.failure(&error))?;
        match pending.wait(PATIENCE) {
            Err(error @ WireError::Closed) => Err(self.failure(&error)),
            answer => Ok(matches!(answer, Ok((true, _)))),
        }
    }

    /// How its first program has ended, if it has.
    pub(crate) fn outcome(&self) -> Option<EndedHow> {
        self.outcome.get().cloned()
    }

    pub(super) fn wait(&self) -> EndedHow {
        self.outcome.wait().clone()
    }

    pub(super) fn set_outcome(&self, outcome: EndedHow) {
        self.outcome.get_or_init(|| outcome);
    }

    pub(crate) fn lasting(&self) -> Option<&Arc<Lasting>> {
        self.lasting.get()
    }

    pub(super) fn set_lasting(&self, lasting: Lasting) {
        self.lasting.get_or_init(|| Arc::new(lasting));
    }

    /// Has the shim hold the first program's streams and their journal: from now on it outlives this daemon.
    pub(crate) fn seal(&self, streams: &KeptStreams) {
        let Some(lasting) = self.lasting() else { return };
        let layout = streams.iter().map(|(number, all)| (*number, all.len())).collect();
        let all = streams.iter().flat_map(|(_, all)| all).map(AsFd::as_fd);
        self.post(Action::Keep(layout), &all.chain([lasting.journal.as_fd()]).collect::<Vec<_>>());
    }

    /// Takes back what an earlier daemon has sealed it with.
    pub(super) fn inherit(&self, layout: &Layout, mut kept: Vec<OwnedFd>) {
        match kept.pop().map(Journal::open) {
            Some(Ok(journal)) => self.set_lasting(Lasting::over(journal)),
            Some(Err(error)) => log::error!("container {}: its journal: {error}", self.name()),
            None => return,
        }
        let mut kept = kept.into_iter();
        let streams =
            layout.iter().map(|(number, count)| (*number, kept.by_ref().take(*count).collect()));
        *lock(&self.streams) = Some(streams.collect());
    }

    /// The inherited streams, for who goes on with them.
    pub(super) fn claim(&self) -> Option<KeptStreams> {
        self.lasting().and_then(|_| lock(&self.streams).take())
    }

    pub(super) fn is_unclaimed(&self) -> bool {
        lock(&self.streams).is_some()
    }
}

impl Reach for Remote {
    fn connect_for(&self, dial: Dial, client: Ipv4Addr) -> std::io::Result<TcpStream> {
        let order = Order::About(self.id(), Action::Ask(Question::ConnectFor { dial, client }));
        let made = self.child.line.call(&order, &[]).and_then(|call| call.connection(PATIENCE));
        made.map_err(|_| std::io::Error::from_raw_os_error(libc::ECONNREFUSED))?
            .map(TcpStream::from)
    }
}
