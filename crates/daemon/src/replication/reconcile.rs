//! Makes this host agree with the catalog: takeovers, rebuilds, and the removal of what it no longer holds.

use super::disk_error;
use crate::state::Host;
use dvs_api::Failure;
use dvs_api::replication::{Catalog, Kind, Placement, ReplicationRequest};
use dvs_api::sync::lock;
use dvs_replica::placement::choose_backups;
use dvs_replica::session::Session;
use dvs_store::replicas::{self, LocalCopy, Trust};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(500);
/// The interval on a host without copies.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// A volume is left to its container's new home for this long, and a container to hosts that are not drained.
const CLAIM_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Task {
    /// Forget a container that has another home.
    Retire,
    /// Delete a copy that is removed or replaced, or admit that it is missing.
    Discard,
    /// Compare a rebooted copy's generation with the cluster's.
    Prove,
    /// Have the home compare a rebooted copy with the others.
    AskForScrub,
    TakeOver,
    Publish,
    Rebuild,
    EndRebuild,
}

pub(super) fn run(host: &Arc<Host>) {
    let (mut orphaned_since, mut started) = (BTreeMap::new(), BTreeMap::new());
    while !host.is_stopping() {
        let catalog = host.replication.catalog();
        orphaned_since.retain(|id, _| catalog.get(*id).is_ok_and(|it| it.is_orphaned));
        started.retain(|_, (_, time): &mut (Task, Instant)| time.elapsed() < INTERVAL);
        let mut interval = if host.return_logs() { INTERVAL } else { IDLE_INTERVAL };
        for placement in catalog.placements.values().filter(|it| {
            it.holders.contains(&host.node())
                || it.home == host.node()
                || host.detached().by_id(it.id).is_some()
        }) {
            interval = INTERVAL;
            let id = placement.id;
            let Some(task) = choose(host, &catalog, placement)
                .filter(|_| catalog.revision > 0 && !host.lease().is_zero())
            else {
                continue;
            };
            let defers = task == Task::TakeOver
                && placement.is_orphaned
                && (placement.kind == Kind::Volume || host.standings.own().drained);
            if defers
                && orphaned_since.entry(id).or_insert_with(Instant::now).elapsed() < CLAIM_DELAY
                || started.get(&id).is_some_and(|it| it.0 == task)
            {
                continue;
            }
            let Some(operation) = host.replication.slot(id).begin_within(Duration::ZERO) else {
                continue;
            };
            started.insert(id, (task, Instant::now()));
            host.in_background("reconcile", move |host| {
                if let Err(failure) = execute(host, id, task) {
                    log::warn!("{task:?}: {failure}");
                }
                drop(operation);
            });
        }
        let is_unchanged =
            |current: &mut Arc<Catalog>| Arc::ptr_eq(current, &catalog) && !host.is_stopping();
        drop(host.replication.changed.wait_timeout_while(
            lock(&host.replication.catalog),
            interval,
            is_unchanged,
        ));
    }
}

fn choose(host: &Host, catalog: &Catalog, placement: &Placement) -> Option<Task> {
    let (slot, entry) = (host.replication.slot(placement.id), host.detached().by_id(placement.id));
    let (is_home, is_in_sync) =
        (placement.home == host.node(), placement.in_sync.contains(&host.node()));
    let state = &host.config().state;
    // A stream makes its copy incomplete just after an eviction that this catalog may lack.
    let is_missing = || {
        if slot.is_receiving() {
            replicas::root(state, placement.id).try_exists().is_ok_and(|exists| !exists)
        } else {
            replicas::describe(&replicas::folder(state, placement.id))
                .is_ok_and(|it| !it.is_complete)
        }
    };
    let needs_work = || {
        catalog.available(placement) > placement.copies.into()
            || !choose_backups(
                &host.without_vacated(catalog, placement),
                &catalog.live,
                None,
                |_| 0,
            )
            .is_subset(&placement.in_sync)
    };
    let trust = || replicas::trust(&replicas::folder(state, placement.id));
    let needs_scrub = || {
        catalog.available(placement) > 1
            && host.has_safeguards()
            && (slot.needs_scrub.load(SeqCst) || trust() != Trust::Verified)
    };
    let is_replaced = !is_in_sync && catalog.available(placement) >= placement.copies.into();
    Some(match entry {
        Some(_) if placement.is_removed || !is_home => Task::Retire,
        _ if slot
            .rebuild
            .try_lock()
            .is_ok_and(|it| it.as_ref().is_some_and(Session::has_finished)) =>
        {
            Task::EndRebuild
        }
        _ if !placement.holders.contains(&host.node()) => return None,
        _ if placement.is_removed
            || host.has_failed_copy(catalog, placement)
            || is_replaced && slot.is_unused()
            || is_in_sync && is_missing() =>
        {
            Task::Discard
        }
        _ if !is_in_sync => return None,
        _ if !slot.is_proven.load(SeqCst) && slot.is_unused() && trust() == Trust::Rebooted => {
            Task::Prove
        }
        _ if placement.is_orphaned => Task::TakeOver,
        None if is_home && placement.kind == Kind::Container => Task::TakeOver,
        Some(entry) if host.is_unpublished(&entry) => Task::Publish,
        _ if !slot.is_unused() || host.is_waiting(catalog, placement) => return None,
        _ if is_home && (needs_work() || needs_scrub()) => Task::Rebuild,
        _ if needs_scrub() => Task::AskForScrub,
        _ => return None,
    })
}

/// Does a task, if the current catalog still calls for it.
fn execute(host: &Arc<Host>, id: u64, task: Task) -> Result<(), Failure> {
    let (catalog, slot, entry) =
        (host.fresh_catalog()?, host.replication.slot(id), host.detached().by_id(id));
    let Some(placement) =
        catalog.placements.get(&id).filter(|it| choose(host, &catalog, it) == Some(task))
    else {
        return Ok(());
    };
    // Background work never ends somebody else's use of the copy.
    let open = || LocalCopy::open(&host.config().state, id).map_err(disk_error(placement));
    match task {
        Task::Retire => entry.map_or(Ok(()), |entry| host.retire(&entry)),
        Task::Discard => host.discard_copy(placement),
        Task::Prove => {
            host.reject_if_stale(placement, &mut open()?)?;
            slot.is_proven.store(true, SeqCst);
            Ok(())
        }
        Task::AskForScrub => {
            slot.postpone();
            slot.needs_scrub.store(false, SeqCst);
            host.connect_to(&catalog.name_of(placement.home))?
                .replication(ReplicationRequest::Verify(id))
        }
        Task::TakeOver => host.take_over(placement, false).inspect_err(|why| host.pass_on(id, why)),
        Task::Publish => entry.map_or(Ok(()), |entry| host.publish(&entry, None)),
        Task::EndRebuild => {
            let finished = lock(&slot.rebuild).take();
            slot.needs_scrub.store(false, SeqCst);
            finished.iter().for_each(Session::flush);
            Ok(())
        }
        Task::Rebuild => {
            let mut rebuild = lock(&slot.rebuild);
            if rebuild.take().is_some() || !slot.is_unused() || host.is_stopping() {
                return Ok(());
            }
            let opened = Session::open(&host.config().folder, open()?, placement, None, || {});
            let opened = opened.map(|session| *rebuild = Some(session));
            drop(rebuild);
            opened.inspect_err(|why| {
                // A container's home moves only when the container cannot start.
                if placement.kind == Kind::Volume {
                    host.pass_on(id, why);
                }
            })
        }
    }
}
