//! The life cycle of this host's replica: opening, seeding and replacing its log, and restarting after a disk error.

use super::{Coordinator, Local, SharedState};
use crate::membership::store::Store as MembershipStore;
use crate::state::State;
use dvs_api::sync::lock;
use dvs_consensus::{Replica, Store, node_of};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// The delay before a failed replica starts again.
const RESTART_DELAY: Duration = Duration::from_secs(2);
const FIRST_GENERATION: u64 = 1;

pub(super) enum Order {
    Stop,
    Reseed(Seed),
}

/// The start of a new log, of which this host is the only voter.
pub(super) struct Seed {
    pub(super) generation: u64,
    pub(super) state: Vec<u8>,
    pub(super) stored: oneshot::Sender<io::Result<()>>,
}

/// Whether a stopped host holds the only vote of its cluster.
#[must_use]
pub fn is_only_voter(store: &MembershipStore) -> bool {
    let read = || {
        let log = Store::open(Some(&store.log()))?;
        let voters = log.replay(&SharedState::default());
        log.close();
        io::Result::Ok(voters? == [log.replica()])
    };
    matches!(store.office(), Ok(Some(_))) || store.log().exists() && read().unwrap_or(false)
}

impl Coordinator {
    pub(super) async fn supervise(self: Arc<Self>, mut orders: mpsc::UnboundedReceiver<Order>) {
        let mut seed = None;
        loop {
            let order = match self.run_once(seed.take(), &mut orders).await {
                Ok(order) => order,
                Err(error) => {
                    let path = self.path.as_deref().unwrap_or(Path::new("in memory")).display();
                    let problem = format!("the consensus log {path} has failed: {error}");
                    if self.log_failure().is_none() {
                        log::error!("{problem}");
                    }
                    *lock(&self.last_failure) = Some((Instant::now(), problem));
                    self.local.send_replace(Some(Err(())));
                    tokio::time::timeout(RESTART_DELAY, orders.recv()).await.ok().flatten()
                }
            };
            match order {
                Some(Order::Stop) => return,
                Some(Order::Reseed(next)) => seed = Some(next),
                None => {}
            }
        }
    }

    /// Runs a replica until it fails or is outdated, its generation is superseded or an order arrives.
    async fn run_once(
        self: &Arc<Self>,
        seed: Option<Seed>,
        orders: &mut mpsc::UnboundedReceiver<Order>,
    ) -> io::Result<Option<Order>> {
        let store = self.open().await?;
        let mut is_outdated = false;
        let run = async {
            self.prepare(&store, seed).await?;
            let state = Arc::new(SharedState::default());
            let replica =
                Replica::start(store.clone(), state.clone(), Arc::clone(&self.transport)).await?;
            let local = Arc::new(Local {
                replica,
                state,
                leadership: Mutex::default(),
                changing: ().into(),
            });
            self.local.send_replace(Some(Ok(Arc::clone(&local))));
            let on_leader = |leader| self.set_leader(node_of(leader));
            let mut generation = self.generation.subscribe();
            let ended = tokio::select! {
                order = orders.recv() => Ok(order),
                _ = generation.wait_for(|known| *known > store.generation()) => Ok(None),
                error = local.replica.run(&on_leader) => Err(error),
                () = self.expire_leases(&local) => Ok(None),
                () = self.reconcile_services(&local) => Ok(None),
                () = self.maintain_voters(&local) => Ok(None),
            };
            self.local.send_replace(None);
            local.replica.stop().await;
            is_outdated = local.replica.is_outdated();
            ended
        };
        let ended = run.await;
        tokio::task::spawn_blocking(move || store.close()).await?;
        if is_outdated && let Some((path, aside)) = self.path.as_deref().zip(self.outdated_path()) {
            log::error!(
                "{} contradicts what another host knows, as after a restore from a snapshot; it is moved to {}, and this host rejoins as a learner",
                path.display(),
                aside.display()
            );
            // An order is not lost with the replica.
            return std::fs::rename(path, aside).map(|()| ended.unwrap_or(None));
        }
        ended
    }

    /// Opens the log. A damaged one is moved aside, and the leader then sends a new copy.
    async fn open(&self) -> io::Result<Store> {
        let path = self.path.clone();
        let opened = tokio::task::spawn_blocking(move || Store::open(path.as_deref())).await;
        let opened =
            opened.unwrap_or_else(|panic| Err(io::Error::new(io::ErrorKind::InvalidData, panic)));
        match (opened, self.path.as_deref().zip(self.damaged_path())) {
            (Err(error), Some((path, aside))) if error.kind() == io::ErrorKind::InvalidData => {
                log::error!(
                    "{} is damaged ({error}); it is moved to {}",
                    path.display(),
                    aside.display()
                );
                std::fs::rename(path, aside)?;
                Store::open(Some(path))
            }
            (opened, _) => opened,
        }
    }

    /// Why the replica has recently failed. On a full disk it runs for a moment after each restart.
    pub(super) fn log_failure(&self) -> Option<String> {
        let (time, problem) = lock(&self.last_failure).clone()?;
        (time.elapsed() < 5 * RESTART_DELAY).then_some(problem)
    }

    pub(super) fn damaged_path(&self) -> Option<PathBuf> {
        Some(self.path.as_ref()?.with_added_extension("damaged"))
    }

    pub(super) fn outdated_path(&self) -> Option<PathBuf> {
        Some(self.path.as_ref()?.with_added_extension("outdated"))
    }

    /// Brings the store to the newest known generation.
    async fn prepare(&self, store: &Store, seed: Option<Seed>) -> io::Result<()> {
        if let Some(folder) = self.path.as_deref().and_then(Path::parent) {
            std::fs::File::open(folder)?.sync_all()?;
        }
        let failed = |failure: dvs_api::Failure| io::Error::other(failure.message);
        if let Some(Seed { generation, state, stored }) = seed {
            // The operator may have interrupted the command.
            let _ = stored.send(store.reset(self.node, generation, Some(&state)).await);
        } else if store.generation() < self.generation() {
            store.reset(self.node, self.generation(), None).await?;
        } else if store.generation() == 0 {
            let first = match &self.membership {
                Some(membership) => membership.founding_office().map_err(failed)?.map(Some),
                None => self.damaged_path().is_none_or(|path| !path.exists()).then_some(None),
            };
            if let Some(office) = first {
                store
                    .reset(self.node, FIRST_GENERATION, Some(&State::new(office).encode()))
                    .await?;
            }
        }
        self.note_generation(store.generation());
        // A stale file must never seed a second log.
        self.membership
            .as_ref()
            .map_or(Ok(()), |membership| membership.remove_founding_office().map_err(failed))
    }

    pub(super) fn note_generation(&self, seen: u64) {
        if seen > self.generation() {
            self.generation.send_replace(seen);
        }
    }
}
