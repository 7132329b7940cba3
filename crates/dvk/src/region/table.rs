//! The regions of one node: its own endpoints' and those of the processes attached to it.

use super::{Access, RegionAddress};
use crate::core::exchange::{Key, SERVICE};
use crate::core::life::{ends_with, is_process};
use crate::core::rights::Sweep;
use crate::error::CallError;
use crate::ids::{Address, NodeId};
use dvs_sys::memory::SharedMemory;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

/// Most regions of one process, and their bytes.
pub(crate) const MAX_REGIONS: usize = 1024;
/// See [`MAX_REGIONS`].
pub(crate) const MAX_SHARED: usize = 4 << 30;
/// Most endpoints that one region is granted to.
const MAX_GRANTS: usize = 1024;
/// Most regions of one process that others can map: each is a descriptor of ours.
pub(crate) const MAX_FILES: usize = 32;
/// Most regions of all processes of one container. Each is a mapping of ours, and the host allows a process some
/// 65,000 (`vm.max_map_count`): those are for other containers, too.
const MAX_CONTAINER_REGIONS: usize = 2 * MAX_REGIONS;
/// Most of them that others can map.
const MAX_CONTAINER_FILES: usize = 8 * MAX_FILES;

/// Something that was shared.
pub(crate) struct Shared {
    memory: Arc<SharedMemory>,
    /// For processes that map it.
    file: Option<OwnedFd>,
    grants: BTreeMap<Address, Access>,
    /// Endpoints whose processes have it.
    mapped: BTreeSet<Address>,
    /// Those processes, which keep it beyond their endpoints' ends.
    lives: BTreeSet<u64>,
    sweep: Sweep,
}

/// A region that has ended, and the lives of the processes that have mapped it.
pub(crate) type Ended = (Address, u64, BTreeSet<u64>);

impl Shared {
    fn ended(&self, endpoint: Address, region: u64) -> Ended {
        (endpoint, region, self.lives.clone())
    }
}

/// What some regions take together.
#[derive(Default)]
struct Use {
    regions: usize,
    bytes: usize,
    files: usize,
}

impl Use {
    fn add(&mut self, region: &Shared) {
        self.regions += 1;
        self.bytes += region.memory.len();
        self.files += usize::from(region.file.is_some());
    }
}

/// Keys are the endpoint that shares a region, and its number.
#[derive(Default)]
pub(crate) struct Regions {
    table: RwLock<HashMap<(Address, u64), Shared>>,
    next: AtomicU64,
}

impl Regions {
    /// A number that no region of this process has had.
    pub(crate) fn number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// False: the endpoint's process, or its container, shares as much as it may.
    pub(crate) fn insert(
        &self,
        place: &RegionAddress,
        memory: Arc<SharedMemory>,
        file: OwnedFd,
    ) -> bool {
        let mut table = self.table.write().unwrap();
        let (mut process, mut container) = (Use::default(), Use::default());
        for ((endpoint, _), one) in table.iter().filter(|(key, _)| key.0.dc == place.endpoint.dc) {
            container.add(one);
            if endpoint.incarnation == place.endpoint.incarnation {
                process.add(one);
            }
        }
        if process.regions >= MAX_REGIONS
            || process.bytes + memory.len() > MAX_SHARED
            || container.regions >= MAX_CONTAINER_REGIONS
        {
            return false;
        }
        let file =
            (process.files < MAX_FILES && container.files < MAX_CONTAINER_FILES).then_some(file);
        let (grants, mapped, lives, sweep) = Default::default();
        table.insert(
            (place.endpoint, place.region),
            Shared { memory, file, grants, mapped, lives, sweep },
        );
        true
    }

    /// The grantees of a region, if it is time to look which have ended.
    fn to_sweep(&self, place: &RegionAddress) -> Option<Vec<Address>> {
        let mut table = self.table.write().unwrap();
        let Shared { grants, sweep, .. } = table.get_mut(&(place.endpoint, place.region))?;
        sweep.is_due(grants.len(), MAX_GRANTS).then(|| grants.keys().copied().collect())
    }

    fn forget(&self, place: &RegionAddress, ended: &[Address]) {
        if let Some(region) = self.table.write().unwrap().get_mut(&(place.endpoint, place.region)) {
            for grantee in ended {
                region.grants.remove(grantee);
                region.mapped.remove(grantee);
            }
        }
    }

    fn grant(&self, place: &RegionAddress, to: Address, access: Access) -> Result<(), CallError> {
        let address = place.endpoint;
        let mut table = self.table.write().unwrap();
        let region =
            table.get_mut(&(address, place.region)).ok_or(CallError::NoRegion { address })?;
        let maps = access.includes(Access::MAPPED);
        if region.mapped.contains(&to) && !maps {
            return Err(CallError::Mapped { address: to });
        }
        if access == Access::NONE {
            region.grants.remove(&to);
        } else if maps && region.file.is_none() {
            return Err(CallError::Busy { address });
        } else if region.grants.len() < MAX_GRANTS || region.grants.contains_key(&to) {
            region.grants.insert(to, access);
        } else {
            return Err(CallError::Busy { address });
        }
        Ok(())
    }

    /// Whether an endpoint may map a region.
    pub(crate) fn is_mappable(&self, place: &RegionAddress, user: &Address) -> bool {
        let table = self.table.read().unwrap();
        let region = table.get(&(place.endpoint, place.region));
        let access = region.and_then(|region| region.grants.get(user));
        access.is_some_and(|access| access.includes(Access::MAPPED))
    }

    /// The file of a region for an endpoint that may map it, and its length. From now on the endpoint's
    /// process has it.
    pub(crate) fn map(&self, place: &RegionAddress, user: Address) -> Option<(OwnedFd, usize)> {
        let mut table = self.table.write().unwrap();
        let region = table.get_mut(&(place.endpoint, place.region))?;
        let access = region.grants.get(&user)?;
        let file = access.includes(Access::MAPPED).then_some(region.file.as_ref())??;
        let file = file.try_clone().ok()?;
        region.mapped.insert(user);
        region.lives.insert(user.incarnation);
        Some((file, region.memory.len()))
    }

    pub(crate) fn remove(&self, place: &RegionAddress) -> Option<Ended> {
        let (endpoint, region) = (place.endpoint, place.region);
        let removed = self.table.write().unwrap().remove(&(endpoint, region))?;
        Some(removed.ended(endpoint, region))
    }

    /// A process is gone. Its regions that others have mapped.
    pub(crate) fn life_gone(&self, node: NodeId, life: u64) -> Vec<Ended> {
        let mut ended = Vec::new();
        self.table.write().unwrap().retain(|(endpoint, region), shared| {
            shared.mapped.retain(|user| user.incarnation != life);
            shared.lives.remove(&life);
            let stays = (endpoint.node, endpoint.incarnation) != (node, life);
            if !stays {
                ended.push(shared.ended(*endpoint, *region));
            }
            stays
        });
        ended
    }

    /// A life is over: what its processes were granted takes no more room. (A node's own endpoints may have moved.)
    pub(crate) fn grantees_gone(&self, node: NodeId, life: u64) {
        let is_gone = |to: &Address| {
            to.node == node && is_process(to.incarnation) && ends_with(to.incarnation, life)
        };
        for region in self.table.write().unwrap().values_mut() {
            region.grants.retain(|to, _| !is_gone(to));
        }
    }

    /// The memory of a part of a region, and whether `who` was granted it.
    pub(crate) fn find(
        &self,
        place: &RegionAddress,
        length: u64,
        who: &Address,
        wanted: Access,
    ) -> Result<(Arc<SharedMemory>, bool), CallError> {
        let address = place.endpoint;
        let table = self.table.read().unwrap();
        let region = table.get(&(address, place.region));
        let inside = |region: &&Shared| {
            let end = place.offset.checked_add(length);
            end.is_some_and(|end| end <= region.memory.len() as u64)
        };
        let region = region.filter(inside).ok_or(CallError::NoRegion { address })?;
        let granted = region.grants.get(who).is_some_and(|access| access.includes(wanted));
        Ok((Arc::clone(&region.memory), granted || *who == address))
    }
}

/// Grants a region of this node; what endpoints were granted that have ended makes room.
pub(crate) fn grant(
    node: &Arc<crate::node::Shared>,
    place: &RegionAddress,
    to: Address,
    access: Access,
) -> Result<(), CallError> {
    if let Some(grantees) = node.regions.to_sweep(place) {
        let (by, mut commands) = (Key { dc: place.endpoint.dc, number: SERVICE }, Vec::new());
        let ended = node.exchange.lock().unwrap().ended_among(by, grantees, &mut commands);
        node.run(commands);
        node.regions.forget(place, &ended);
    }
    node.regions.grant(place, to, access)
}
