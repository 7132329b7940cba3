//! A shim's fence, and the replication sessions of its container.

use super::PeriodicOrder;
use crate::state::Host;
use dvs_api::Error;
use dvs_api::error::reason;
use dvs_api::protocol::{ContainerOptions, Failure};
use dvs_api::replication::{Catalog, Comparison, ReplicationRequest};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_fs::tree::host::mirror::Mirrors;
use dvs_replica::connection::Connection;
use dvs_replica::fence::{Fence, MIN_LEASE};
use dvs_replica::session::Session;
use dvs_runtime::context::NodeContext;
use dvs_runtime::home::Home;
use dvs_runtime::messages::{Answer, Call};
use dvs_store::replicas::LocalCopy;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a start waits for backups that must be compared, so that it rarely writes to a single copy.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Replicas {
    fence: Mutex<Option<Fence>>,
    sessions: Mutex<Vec<Arc<Session>>>,
}

impl Replicas {
    /// At the home: claims the container's replicated folders. `files` are those of a detached container.
    pub(super) fn open(
        &self,
        host: &Host,
        run: u64,
        options: &ContainerOptions,
        files: Option<&Path>,
    ) -> Result<(), Failure> {
        let settings = Settings::of(options)?;
        if !settings.needs_fence() {
            return Ok(());
        }
        // Before the claims: while this process lives, the host has not been declared lost since then.
        let (daemon, mut connection) =
            (host.daemon_folder(), Connection::new(host.daemon_folder()));
        *lock(&self.fence) = Some(Fence::arm(move || connection.ask(ReplicationRequest::Lease))?);
        let own = files
            .filter(|_| settings.copies.is_some())
            .and_then(|it| dvs_store::record::id_of(it.parent()?));
        let catalog: Catalog = Connection::new(daemon.clone()).ask(ReplicationRequest::Catalog)?;
        for id in settings.replicated_volumes.values().chain(&own) {
            let placement = catalog.get(*id)?;
            let copy = match LocalCopy::open(&host.config().state, *id) {
                Ok(copy) if placement.home == host.node() => copy,
                Err(error) if error.kind() != std::io::ErrorKind::WouldBlock => {
                    return Err(Failure::new(format!(
                        "the copy of {placement}: {}",
                        reason(&error)
                    )));
                }
                _ => {
                    return Err(Failure::new(format!(
                        "another container or command has just taken {placement}; see: dvs copies ls"
                    )));
                }
            };
            lock(&self.sessions).push(Arc::new(Session::open(
                &daemon,
                copy,
                placement,
                Some(run),
                kill_self,
            )?));
        }
        let deadline = Instant::now() + BACKUP_TIMEOUT;
        for session in self.sessions() {
            if let Err(failure) = session
                .await_backups(|node| session.placement().in_sync.contains(&node), Some(deadline))
            {
                log::info!("starting degraded: {failure}");
            }
        }
        Ok(())
    }

    /// On another node: stops no later than the home's shim.
    pub(crate) fn follow(&self, host: &Arc<Host>, home: u16) -> Result<(), Failure> {
        let host = Arc::downgrade(host);
        let ask = move || match host
            .upgrade()
            .and_then(|it| it.ask_all(&[home], 2 * MIN_LEASE, || Call::Lease).wait().pop())
        {
            Some((_, Ok(Answer::Lease(left)))) => Ok(left),
            _ => Err(Failure::new("the container's home does not answer")),
        };
        Fence::arm(ask).map(|fence| *lock(&self.fence) = Some(fence))
    }

    pub(crate) fn lease(&self) -> Duration {
        lock(&self.fence).as_ref().map(Fence::lease).unwrap_or_default()
    }

    pub(crate) fn mirrors(&self) -> Mirrors {
        Mirrors(self.sessions().iter().map(|session| session.mirror()).collect())
    }

    pub(super) fn check(&self, id: u64, damaged: &[Vec<u8>]) -> Result<Comparison, Failure> {
        let session = self.sessions().into_iter().find(|it| it.placement().id == id);
        session
            .ok_or_else(|| Failure::new("its container has just ended; try again"))?
            .check(damaged)
    }

    /// Makes a periodic checkpoint, and returns once the backups have the savepoints of its files.
    pub(super) fn checkpoint(
        &self,
        home: &Home,
        order: &PeriodicOrder,
        pages: OwnedFd,
    ) -> Result<(), Error> {
        let (sessions, tickets, (number, oldest)) =
            (self.sessions(), Mutex::new(Vec::new()), order.savepoint);
        let mark_files =
            || *lock(&tickets) = sessions.iter().map(|it| it.savepoint(number, oldest)).collect();
        home.checkpoint_periodically(&order.folder, (pages, order.log_length), &mark_files)?;
        let has_arrived = sessions
            .iter()
            .zip(lock(&tickets).iter())
            .all(|(it, ticket)| it.await_applied(*ticket));
        has_arrived.then_some(()).ok_or_else(|| Failure::new("the container has ended").into())
    }

    /// Sends the last changes and disarms the fence, after the container's processes have ended.
    pub(super) fn close(&self) {
        self.sessions().iter().for_each(|session| drop(session.close()));
        lock(&self.fence).take();
    }

    fn sessions(&self) -> Vec<Arc<Session>> {
        lock(&self.sessions).clone()
    }
}

/// Ends this process as a crash would.
pub(crate) fn kill_self() {
    // A process may always signal itself.
    let _ = dvs_sys::process::kill(std::process::id().cast_signed(), libc::SIGKILL);
}
