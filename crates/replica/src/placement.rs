//! Who is the home, and which copies are in sync. A pure core, which the consensus log replicates.

use dvs_api::protocol::Text;
use dvs_api::replication::{Choice, MAX_COPIES, NewCopies, Placement, Safeguards, Update};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

// Replicas must agree on these limits, so changing one needs a new command in the log.
const MAX_PLACEMENTS: usize = 1000;
const MAX_RECORD: usize = 256 << 10;
const MAX_RECORDS: usize = 16 << 20;

/// All placements of a cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Placements {
    /// Grows with each change of a placement or of a host's lease.
    pub revision: u64,
    all: BTreeMap<u64, Placement>,
    records: BTreeMap<u64, Text>,
    /// By id. Empty below level 3, from which on the cluster's state stores it separately.
    #[serde(skip)]
    pub safeguards: BTreeMap<u64, Safeguards>,
}

impl Placements {
    /// By id.
    #[must_use]
    pub fn all(&self) -> &BTreeMap<u64, Placement> {
        &self.all
    }

    /// The record of a container.
    #[must_use]
    pub fn record(&self, id: u64) -> Option<&Text> {
        self.records.get(&id)
    }

    /// Applies the request of `node`. `is_live` tells which hosts have a lease.
    pub fn update(
        &mut self,
        id: u64,
        node: u16,
        update: Update,
        is_live: impl Fn(u16) -> bool,
    ) -> Result<Placement, String> {
        let mut safeguards = self.safeguards.get(&id).cloned().unwrap_or_default();
        let changes_catalog = !matches!(update, Update::SetGeneration(..));
        let (placement, record) = match (self.all.get(&id), update) {
            _ if !is_live(node) => {
                return Err("this host has lost its lease; see: dvs cluster status".into());
            }
            (None, Update::Create(..)) if self.all.len() >= MAX_PLACEMENTS => {
                return Err(format!(
                    "a cluster has at most {MAX_PLACEMENTS} replicated containers and volumes; remove some"
                ));
            }
            (None, Update::Create(new, record)) => (
                Placement {
                    id,
                    home: node,
                    in_sync: [node].into(),
                    holders: [node].into(),
                    ..*new
                },
                Some(record),
            ),
            (None, _) => {
                return Err(format!(
                    "the replicated container or volume {id:016x} has been removed"
                ));
            }
            (Some(current), update) => {
                let mut next = current.clone();
                let record = change((&mut next, &mut safeguards), node, update, &is_live)
                    .map_err(|why| format!("{current} {why}; see: dvs copies ls"))?;
                (next, record)
            }
        };
        if let Some(record) = record {
            self.check_description(&placement, &record)?;
            self.records.insert(id, record);
        }
        self.all.insert(id, placement.clone());
        if safeguards != Safeguards::default() || self.safeguards.contains_key(&id) {
            self.safeguards.insert(id, safeguards);
        }
        if changes_catalog {
            self.changed();
        }
        Ok(placement)
    }

    /// A host's lease has expired, so its fences have fired.
    pub fn host_lost(&mut self, node: u16) {
        self.all.values_mut().for_each(|it| it.is_orphaned |= it.home == node);
        self.changed();
    }

    /// Whether a host may still be writing.
    #[must_use]
    pub fn is_home(&self, node: u16) -> bool {
        self.all.values().any(|it| it.home == node && !it.is_orphaned)
    }

    /// The placements that would have no usable copy in sync without this host.
    pub fn depending_on<'a>(
        &'a self,
        node: u16,
        live: &'a BTreeSet<u16>,
    ) -> impl Iterator<Item = &'a Placement> {
        let can_replace =
            move |other: &u16| *other != node && (live.contains(other) || !live.contains(&node));
        self.all.values().filter(move |it| {
            !it.is_removed && it.in_sync.contains(&node) && !it.in_sync.iter().any(can_replace)
        })
    }

    /// Forgets the copies of hosts that have left the cluster.
    pub fn retain_hosts(&mut self, is_member: impl Fn(u16) -> bool) {
        for placement in self.all.values_mut() {
            placement.holders.retain(|node| is_member(*node));
            placement.in_sync.retain(|node| is_member(*node));
        }
        self.safeguards.values_mut().for_each(|it| it.absent.retain(|node, _| is_member(*node)));
        self.changed();
    }

    /// Trusts no copy, because this state may lack later evictions. Epochs continue above `floor`.
    pub fn distrust(&mut self, floor: u64) {
        for placement in self.all.values_mut() {
            placement.in_sync.clear();
            (placement.epoch, placement.is_orphaned) = (floor.max(placement.epoch + 1), true);
        }
        self.changed();
    }

    fn check_description(&self, new: &Placement, record: &Text) -> Result<(), String> {
        if self.all.values().any(|it| {
            it.id != new.id && !it.is_removed && (it.kind, &it.name) == (new.kind, &new.name)
        }) {
            return Err(format!(
                "the cluster already has a replicated {new}; choose another name, or remove it"
            ));
        }
        let others: usize =
            self.records.iter().filter(|(id, _)| **id != new.id).map(|(_, it)| it.0.len()).sum();
        if record.0.len() > MAX_RECORD.min(MAX_RECORDS.saturating_sub(others)) {
            return Err(format!(
                "{new}: options and environment may take {} KiB for each replicated container and {} MiB for all; put large values into files",
                MAX_RECORD >> 10,
                MAX_RECORDS >> 20
            ));
        }
        Ok(())
    }

    fn changed(&mut self) {
        self.revision += 1;
        self.all.retain(|_, it| !it.is_removed || !it.holders.is_empty());
        self.records.retain(|id, _| self.all.get(id).is_some_and(|it| !it.is_removed));
        self.safeguards.retain(|id, _| self.records.contains_key(id));
    }
}

/// Changes an existing placement, and returns its new record if there is one.
fn change(
    (it, safeguards): (&mut Placement, &mut Safeguards),
    node: u16,
    update: Update,
    is_live: &impl Fn(u16) -> bool,
) -> Result<Option<Text>, &'static str> {
    match update {
        Update::Release => {
            it.holders.remove(&node);
            it.in_sync.remove(&node);
            it.is_orphaned |= it.home == node;
            safeguards.absent.remove(&node);
        }
        _ if it.is_removed => return Err("has been removed"),
        Update::Create(..) => return Err("exists already"),
        Update::Claim { epoch, .. }
        | Update::Transfer { epoch, .. }
        | Update::SetInSync { epoch, .. }
        | Update::Hold(epoch)
        | Update::SetGeneration(epoch, _)
        | Update::SetAbsent(epoch, ..)
        | Update::Conflict(epoch)
            if epoch != it.epoch =>
        {
            return Err("is in a newer epoch");
        }
        Update::Hold(_) => drop(it.holders.insert(node)),
        _ if it.home != node && !it.is_orphaned => return Err("has another home"),
        Update::Remove => it.is_removed = true,
        Update::Claim { .. } if it.in_sync.contains(&node) => begin_epoch(it, node),
        Update::Claim { force: true, .. } => {
            // Below level 3 there is no generation, and nothing may be added.
            if std::mem::take(&mut safeguards.generation) != Default::default() {
                safeguards.absent = (&it.holders - &[node].into())
                    .iter()
                    .map(|it| (*it, Choice::default()))
                    .collect();
            }
            it.holders.insert(node);
            it.in_sync = [node].into();
            begin_epoch(it, node);
        }
        Update::Claim { .. } => return Err("has no copy in sync on this host"),
        _ if it.is_orphaned => return Err("has lost its home"),
        Update::Transfer { to, .. } if it.in_sync.contains(&to) && is_live(to) => {
            begin_epoch(it, to);
        }
        Update::Transfer { .. } => return Err("has no copy in sync on the destination"),
        Update::SetInSync { serial, .. } if serial <= it.serial => {
            return Err("has a newer list of copies");
        }
        Update::SetInSync { serial, backups, .. } => {
            safeguards
                .absent
                .retain(|node, _| it.in_sync.contains(node) || !backups.contains(node));
            it.in_sync = backups.intersection(&it.holders).copied().chain([node]).collect();
            it.serial = serial;
        }
        Update::Describe(name, record) => {
            it.name = name;
            return Ok(Some(record));
        }
        Update::SetCopies(NewCopies { copies, min_copies }) => {
            it.copies = copies.unwrap_or(it.copies);
            safeguards.min_copies = min_copies.unwrap_or(safeguards.min_copies);
            if it.copies > MAX_COPIES || it.copies < safeguards.min_copies.max(2) {
                return Err("needs 2 to 5 copies, and no fewer than its --min-copies");
            }
        }
        Update::SetGeneration(_, generation) => {
            safeguards.generation = generation.max(safeguards.generation);
        }
        Update::Conflict(_) => {
            it.in_sync.clear();
            (it.is_orphaned, safeguards.generation) = (true, Safeguards::CONFLICT);
        }
        Update::SetAbsent(_, hosts, choice) => {
            safeguards.absent.retain(|node, _| hosts.contains(node) || !it.in_sync.contains(node));
            for node in hosts {
                safeguards.absent.entry(node).or_insert(choice);
            }
        }
    }
    Ok(None)
}

fn begin_epoch(placement: &mut Placement, home: u16) {
    placement.epoch += 1;
    (placement.home, placement.is_orphaned, placement.serial) = (home, false, 0);
}

/// The hosts that should be backups. `penalty` grows while a host's stream keeps failing.
///
/// New copies go to the hosts whose numbers follow the home's, so a container and its volumes get the same ones.
pub fn choose_backups(
    placement: &Placement,
    live: &BTreeSet<u16>,
    invited: Option<u16>,
    penalty: impl Fn(u16) -> u32,
) -> BTreeSet<u16> {
    let Placement { home, allowed, in_sync, holders, copies, .. } = placement;
    let mut hosts = Vec::from_iter(
        live.iter()
            .copied()
            .filter(|it| it != home && (allowed.is_empty() || allowed.contains(it))),
    );
    hosts.sort_by_key(|it| {
        (penalty(*it), !in_sync.contains(it), !holders.contains(it), it.wrapping_sub(*home))
    });
    let invited = invited.filter(|it| hosts.contains(it));
    hosts.into_iter().take(usize::from(*copies).saturating_sub(1)).chain(invited).collect()
}
