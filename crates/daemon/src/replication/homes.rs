//! Creates replicated folders, and changes their homes. Callers hold the slot's operation.

use super::{Copies, disk_error};
use crate::shim::Remote;
use crate::state::Host;
use dvs_api::protocol::{Failure, Text};
use dvs_api::replication::{Kind, Placement, ReplicationRequest, Update};
use dvs_api::sync::lock;
use dvs_api::{Error, ErrorKind};
use dvs_replica::session::Session;
use dvs_store::replicas::{LocalCopy, Trust};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the previous user of a copy may take to close it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a request waits for another host to take an orphan over.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a start after a reboot waits for all files to be compared. The rest is compared in the background.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits how fast a container that starts nowhere goes round its hosts.
const PASS_ON_INTERVAL: Duration = Duration::from_secs(20);

impl Host {
    /// Registers an empty folder with this host as its home, and returns when all its copies exist.
    pub(super) fn create_copies(
        self: &Arc<Self>,
        new: Placement,
        record: Text,
        needed: Copies,
    ) -> Result<(), Error> {
        self.check_new(&new, needed)?;
        let mut copy = self.open_copy(&new)?;
        let created = copy.update(|it| it.is_complete = true).map_err(disk_error(&new));
        let created = created
            .and_then(|()| self.place(new.id, Update::Create(Box::new(new.clone()), record)));
        let placement = created.inspect_err(|_| drop(copy.remove()))?;
        let complete = || {
            let session = Session::open(&self.config().folder, copy, &placement, None, || {})?;
            session.await_backups(|_| true, None)
        };
        Ok(complete().inspect_err(|_| drop(self.place(new.id, Update::Remove)))?)
    }

    /// Creates an empty volume, and returns its id.
    pub(crate) fn create_replicated_volume(
        self: &Arc<Self>,
        name: String,
        copies: u8,
        needed: Copies,
    ) -> Result<u64, Error> {
        let id = dvs_store::folders::fresh_number(self.node().into());
        let _operation = self.replication.slot(id).begin()?;
        let new = Placement { id, kind: Kind::Volume, name, copies, ..Placement::default() };
        self.create_copies(new, Text::default(), needed).map(|()| id)
    }

    /// The catalog, after hosts that have just joined have had a moment to get their leases.
    pub(super) fn await_first_leases(
        self: &Arc<Self>,
    ) -> Result<Arc<dvs_api::replication::Catalog>, Failure> {
        let (members, deadline) = (
            crate::peers::membership(self)?.members().len(),
            Instant::now() + Duration::from_secs(2),
        );
        while self.fresh_catalog()?.hosts.len() < members && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(self.replication.catalog())
    }

    fn check_new(self: &Arc<Self>, new: &Placement, needed: Copies) -> Result<(), Error> {
        dvs_api::names::check(new.kind.word(), &new.name)?;
        let catalog = self.await_first_leases()?;
        let usable = catalog
            .live
            .iter()
            .filter(|it| new.allowed.is_empty() || new.allowed.contains(it))
            .count();
        let is_enough = matches!(needed, Copies::AtLeast(count) if usable >= count.into());
        let usable = if is_enough { new.copies.into() } else { usable };
        dvs_api::replication::check_room(new.copies, catalog.hosts.len(), usable)
            .map_err(|it| ErrorKind::Unavailable.wrap(it))?;
        let has_it = |node: &&String| {
            self.connect_to(node).and_then(|it| {
                it.replication(ReplicationRequest::HasLocal(new.kind, new.name.clone()))
            }) == Ok(true)
        };
        // A new container holds its name here already.
        let asked = catalog.hosts.iter().filter(|(node, _)| {
            catalog.live.contains(node) && (new.kind == Kind::Volume || **node != self.node())
        });
        match dvs_pool::each(&Vec::from_iter(asked.map(|it| it.1)), |node| {
            Some(*node).filter(has_it)
        })
        .into_iter()
        .flatten()
        .next()
        {
            Some(node) => Err(ErrorKind::Conflict.error(format!(
                "node {node} has a {new} that is not replicated; choose another name, or remove that one"
            ))),
            None => Ok(()),
        }
    }

    /// The container that uses a replicated folder on this host.
    pub(super) fn user_of(&self, id: u64) -> Option<Arc<Remote>> {
        self.shims().get(self.replication.slot(id).user()?)
    }

    /// Locks this host's copy, unless a container uses it.
    pub(crate) fn open_copy(&self, placement: &Placement) -> Result<LocalCopy, Failure> {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        loop {
            if let Some(user) = self.user_of(placement.id) {
                let (user, node) = (user.name(), &self.config().name);
                return Err(Failure::new(format!(
                    "{placement} is in use by container {user} on node {node}; first: dvs stop {node}/{user}"
                )));
            }
            self.replication.slot(placement.id).reserve();
            match LocalCopy::open(&self.config().state, placement.id) {
                Err(error)
                    if error.kind() == std::io::ErrorKind::WouldBlock
                        && Instant::now() < deadline =>
                {
                    std::thread::sleep(Duration::from_millis(5));
                }
                opened => return opened.map_err(disk_error(placement)),
            }
        }
    }

    /// Opens a session in the daemon, for files that no container uses.
    pub(crate) fn open_session(self: &Arc<Self>, id: u64) -> Result<Session, Failure> {
        let copy = self.open_copy(&self.own_placement(id)?)?;
        Session::open(&self.config().folder, copy, &self.own_placement(id)?, None, || {})
    }

    /// After a crash or a reboot, compares the home's copy with its backups. A shim would do the same, but its start
    /// has a time limit. A stale or damaged copy is withdrawn.
    pub(super) fn recover(self: &Arc<Self>, placement: &Placement) -> Result<(), Failure> {
        let copy = self.open_copy(placement)?;
        if copy.position().is_some() && copy.trust() == Trust::Verified
            || self.fresh_safeguards(placement.id)?.is_none()
        {
            return Ok(());
        }
        let opened = Session::open(
            &self.config().folder,
            copy,
            &self.own_placement(placement.id)?,
            None,
            || {},
        );
        let verified = opened.map(|session| session.await_verified(SCRUB_TIMEOUT));
        if self.is_in_conflict(placement.id) {
            return Err(self.unavailable(placement));
        }
        if self.open_copy(placement)?.description().is_complete {
            return verified;
        }
        self.discard_copy(placement)?;
        Err(Failure::new(format!(
            "the copy of {placement} on node {} is stale or damaged, and another host takes over; see: dvs copies ls",
            self.config().name
        )))
    }

    /// The current placement, if this host is its home.
    pub(crate) fn own_placement(self: &Arc<Self>, id: u64) -> Result<Placement, Failure> {
        let catalog = self.fresh_catalog()?;
        match catalog.get(id)? {
            placement if placement.home == self.node() => Ok(placement.clone()),
            other => Err(Failure::new(format!(
                "the home of {other} is now node {}; try again",
                catalog.name_of(other.home)
            ))),
        }
    }

    /// Makes this host the home of an orphan. With `force`, its copy may be stale or half updated.
    pub(super) fn claim(self: &Arc<Self>, orphan: &Placement, force: bool) -> Result<(), Failure> {
        let exists = dvs_store::replicas::root(&self.config().state, orphan.id).exists();
        let usable = exists
            .then(|| self.open_copy(orphan))
            .transpose()?
            .filter(|it| it.description().is_complete || force && !it.is_empty());
        let mut copy = usable.ok_or_else(|| {
            Failure::new(format!(
                "node {} has no copy of {orphan}; see: dvs copies ls",
                self.config().name
            ))
        })?;
        if !force && self.reject_if_stale(orphan, &mut copy)? {
            return Err(Failure::new(format!(
                "the copy of {orphan} on node {} is out of date; see: dvs copies ls",
                self.config().name
            )));
        }
        if force && self.is_in_conflict(orphan.id) {
            dvs_replica::conflict::choose(&copy).map_err(disk_error(orphan))?;
        }
        let Placement { epoch, .. } =
            self.place(orphan.id, Update::Claim { epoch: orphan.epoch, force })?;
        let position = copy.position();
        copy.set_position(position)
            .and_then(|()| {
                copy.update(|it| (it.epoch, it.is_complete, it.is_disputed) = (epoch, true, false))
            })
            .map_err(disk_error(orphan))?;
        if orphan.home != self.node() {
            let from = self.replication.catalog().name_of(orphan.home);
            self.events().tell(
                "failover",
                &orphan.argument(),
                vec![("from".into(), from), ("epoch".into(), epoch.to_string())],
            );
        }
        Ok(())
    }

    /// Has the running container that uses a folder give a host a copy of it, and waits for that.
    pub(crate) fn invite(self: &Arc<Self>, id: u64, node: u16) -> Result<(), Failure> {
        let (slot, mut failing_since) = (self.replication.slot(id), Instant::now());
        *lock(&slot.invited) = Some(node);
        while self.user_of(id).is_some() && !self.is_stopping() {
            match slot.activity().and_then(|mut it| it.backups.remove(&node)) {
                Some(status) if status.is_current => break,
                Some(status) if status.error.is_none() || status.is_resyncing => {
                    failing_since = Instant::now();
                }
                status if failing_since.elapsed() > TAKEOVER_TIMEOUT => {
                    let why = status
                        .and_then(|it| it.error)
                        .unwrap_or("it is lost or not allowed".into());
                    return Err(Failure::new(format!(
                        "node {} cannot hold a copy: {why}",
                        self.name_of(node)
                    )));
                }
                _ => {}
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Brings another host's copy of an unused folder up to date, and makes that host the home.
    pub(crate) fn hand_over(self: &Arc<Self>, id: u64, to: u16) -> Result<(), Failure> {
        // The container that uses it must not act on the invitation.
        drop(self.open_copy(&self.own_placement(id)?)?);
        *lock(&self.replication.slot(id).invited) = Some(to);
        let session = match self.open_session(id) {
            Ok(session) => session,
            // A full disk must not keep the files from a host that has them all.
            Err(failure) => return self.transfer(id, to).map_err(|_| failure),
        };
        session.await_invited(to)?;
        let _locked = session.close();
        self.place(id, Update::Transfer { epoch: session.placement().epoch, to }).map(drop)
    }

    /// Makes a host in sync the home of an unused folder. Changes that were never synced may be lost.
    fn transfer(self: &Arc<Self>, id: u64, to: u16) -> Result<(), Failure> {
        let _locked = self.open_copy(&self.own_placement(id)?)?;
        self.place(id, Update::Transfer { epoch: self.own_placement(id)?.epoch, to }).map(drop)
    }

    /// Gives files that this host cannot use to the next host in sync, unless it has done so recently.
    pub(crate) fn pass_on(self: &Arc<Self>, id: u64, why: &Failure) {
        let slot = self.replication.slot(id);
        if lock(&slot.passed_on).is_some_and(|it| it.elapsed() < PASS_ON_INTERVAL)
            || self.is_stopping()
        {
            return;
        }
        let Ok(placement) = self.own_placement(id) else { return };
        let catalog = self.replication.catalog();
        let others = placement.in_sync.intersection(&catalog.live).filter(|it| **it != self.node());
        let next = others.min_by_key(|it| (self.is_drained(**it), it.wrapping_sub(self.node())));
        if let Some(to) = next.filter(|to| self.transfer(id, **to).is_ok()) {
            log::warn!("{placement} is passed on to node {}: {why}", catalog.name_of(*to));
            *lock(&slot.passed_on) = Some(Instant::now());
        }
    }

    /// Makes this host the home of a volume.
    pub(super) fn acquire(self: &Arc<Self>, id: u64) -> Result<Placement, Failure> {
        let deadline = Instant::now() + TAKEOVER_TIMEOUT;
        loop {
            let catalog = self.fresh_catalog()?;
            let placement = catalog.get(id)?;
            let attempt = match placement {
                Placement { is_orphaned: false, home, .. } if *home == self.node() => {
                    match self.recover(placement) {
                        Ok(()) => return self.own_placement(id),
                        // Its copy was stale or damaged, and is fetched from the next home.
                        Err(failure) if self.fresh_catalog()?.get(id)?.is_orphaned => Err(failure),
                        Err(failure) => return Err(failure),
                    }
                }
                Placement { is_orphaned: false, home, .. } => {
                    match self.connect_to(&catalog.name_of(*home)) {
                        Ok(client) => Ok(client
                            .replication::<()>(ReplicationRequest::HandOver(id, self.node()))?),
                        // It may be about to be declared lost.
                        Err(failure) => Err(failure),
                    }
                }
                _ if placement.in_sync.contains(&self.node()) => self.claim(placement, false),
                _ if catalog.available(placement) == 0 => {
                    return Err(self.unavailable(placement));
                }
                _ => Err(Failure::new(format!(
                    "no host has taken {placement} over; see: dvs copies ls"
                ))),
            };
            match attempt {
                Err(failure) if Instant::now() > deadline => return Err(failure),
                Err(_) => std::thread::sleep(Duration::from_millis(100)),
                Ok(()) => {}
            }
        }
    }
}
