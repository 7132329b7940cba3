//! Memory that endpoints share, and copies between it.
//!
//! An endpoint shares a *region* and grants it to others, who then may have bytes copied from it or
//! to it, wherever they and the other end of the copy are. Within one node a copy is one `memcpy`,
//! done by the daemon, which has all regions of its node mapped and checks every right and bound;
//! between nodes it goes in pieces over the links' lane for blocks ([`serve`]). An attached process that
//! was granted to map a region copies by itself ([`mapped`]).

pub(crate) mod mapped;
pub(crate) mod pull;
pub(crate) mod serve;
pub(crate) mod table;

use crate::cancel;
use crate::core::inbox::MessageKind;
use crate::deliver::{Slot, Waiter, in_handler};
use crate::endpoint::Endpoint;
use crate::error::CallError;
use crate::ids::{Address, Lane};
use crate::port::{Outgoing, Port, deadline};
use dvs_sys::memory::SharedMemory;
use serde::{Deserialize, Serialize};
use serve::PIECE;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Pieces of one copy that are under way at a time.
const UNDER_WAY: usize = 4;

/// What an endpoint may do with a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Access(u8);

impl Access {
    /// Nothing.
    pub const NONE: Access = Access(0);
    /// Copy from it.
    pub const READ: Access = Access(1);
    /// Copy to it.
    pub const WRITE: Access = Access(2);
    /// Both.
    pub const BOTH: Access = Access(3);
    /// Both, and to have its memory: an attached process of the same node then copies from and to it by
    /// itself, three times as fast. **This cannot be taken back** while the region is shared.
    pub const MAPPED: Access = Access(7);

    /// Whether all of `others` is among this.
    #[must_use]
    pub const fn includes(self, others: Access) -> bool {
        self.0 & others.0 == others.0
    }
}

/// A place in a region. Plain data: it may be sent to others, who can copy to or from there if they
/// were granted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RegionAddress {
    /// The endpoint that shares the region.
    pub endpoint: Address,
    /// Number of the region at its node.
    pub region: u64,
    /// Bytes from its beginning.
    pub offset: u64,
}

impl RegionAddress {
    /// So many bytes further on.
    #[must_use]
    pub fn at(self, bytes: u64) -> RegionAddress {
        RegionAddress { offset: self.offset.saturating_add(bytes), ..self }
    }
}

/// Memory shared by an endpoint. Others copy to it at any time, so its bytes are copied in and out.
/// It is shared until this is dropped; of an attached process the daemon hears so a moment later.
#[derive(Debug)]
pub struct Region {
    memory: Arc<SharedMemory>,
    endpoint: Endpoint,
    place: RegionAddress,
}

impl Region {
    /// Its bytes.
    #[must_use]
    #[allow(clippy::len_without_is_empty)] // it never is
    pub fn len(&self) -> usize {
        self.memory.len()
    }

    /// Its beginning, for others.
    #[must_use]
    pub fn address(&self) -> RegionAddress {
        self.place
    }

    /// Copies bytes out of it.
    ///
    /// # Panics
    /// When they do not lie inside.
    pub fn read(&self, at: usize, into: &mut [u8]) {
        assert!(self.memory.read(at, into), "{} bytes at {at} of {}", into.len(), self.len());
    }

    /// Copies bytes into it.
    ///
    /// # Panics
    /// When they do not fit there.
    pub fn write(&self, at: usize, bytes: &[u8]) {
        assert!(self.memory.write(at, bytes), "{} bytes at {at} of {}", bytes.len(), self.len());
    }

    /// Says what one endpoint may do with the region. Besides, [`crate::Rights::COPY`] over the
    /// endpoint lets one copy from and to all its regions.
    ///
    /// # Errors
    /// [`CallError::Busy`] when it is granted to too many, or too many regions of the process are to be
    /// mapped; [`CallError::Mapped`] when less is granted to one who has mapped it; when the endpoint is
    /// closed.
    pub fn grant(&self, to: &Address, access: Access) -> Result<(), CallError> {
        self.endpoint.port().grant(&self.place, to, access)
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        self.endpoint.port().unshare(&self.place);
    }
}

#[doc(hidden)]
impl Endpoint {
    /// Shares new memory of zeroes. Nobody else may use it before [`Region::grant`].
    ///
    /// # Errors
    /// [`CallError::Busy`] when the process, or its container on this node, shares too much; when the endpoint is closed.
    pub fn share(&self, length: usize) -> Result<Region, CallError> {
        let (memory, place) = self.port().share(length)?;
        Ok(Region { memory, endpoint: self.clone(), place })
    }

    /// Copies bytes from one region to another; each may be this endpoint's or anybody's who has
    /// granted it. When it fails a part may have been copied.
    ///
    /// # Errors
    /// [`CallError::Denied`], [`CallError::NoRegion`], or as [`Endpoint::call`].
    pub fn copy(
        &self,
        from: &RegionAddress,
        to: &RegionAddress,
        length: usize,
        timeout: Duration,
    ) -> Result<(), CallError> {
        if in_handler() {
            return Err(CallError::InHandler);
        }
        let mapped = copy_mapped(self.port(), from, to, length);
        mapped.unwrap_or_else(|| copy(self.port(), from, to, length as u64, timeout))
    }

    /// [`Endpoint::copy`] for async code, on any executor. It begins when it is first polled; a future that is
    /// dropped asks for no further pieces. It maps no region, for which it would have to wait.
    ///
    /// # Errors
    /// As [`Endpoint::copy`].
    pub async fn copy_async(
        &self,
        from: &RegionAddress,
        to: &RegionAddress,
        length: usize,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let port = self.port();
        if let Some(result) = copy_mapped(port, from, to, length) {
            return result;
        }
        let (deadline, length) = (deadline(port.now(), timeout), length as u64);
        let (mut under_way, mut begun, mut result) = (VecDeque::new(), 0, Ok(()));
        loop {
            while begun < length && result.is_ok() && under_way.len() < UNDER_WAY {
                let next = piece(from, to).min(length - begun);
                let body = serve::request(&from.at(begun), &to.at(begun), next);
                let rest = Duration::from_nanos(deadline.saturating_sub(port.now()));
                under_way.push_back(self.call_async(Lane::Bulk, &port.service(), body, rest));
                begun += next;
            }
            // Also after a failure: nothing is to be written once this has returned.
            let Some(first) = under_way.pop_front() else { return result };
            result = result.and(first.await.and_then(|answer| serve::done(&answer)));
        }
    }
}

/// `None`: the process does not have both regions.
fn copy_mapped(
    port: &dyn Port,
    from: &RegionAddress,
    to: &RegionAddress,
    length: usize,
) -> Option<Result<(), CallError>> {
    let (origin, target) = (port.mapped(from)?, port.mapped(to)?);
    let at = |place: &RegionAddress| usize::try_from(place.offset).unwrap_or(usize::MAX);
    target.touch(at(to), length);
    let done = origin.copy(at(from), &target, at(to), length);
    Some(done.then_some(()).ok_or(CallError::NoRegion { address: from.endpoint }))
}

/// Most bytes that are asked for at once. Between nodes a piece fits into a message.
fn piece(from: &RegionAddress, to: &RegionAddress) -> u64 {
    if from.endpoint.node == to.endpoint.node { PIECE * 16 } else { PIECE }
}

fn copy(
    port: &dyn Port,
    from: &RegionAddress,
    to: &RegionAddress,
    length: u64,
    timeout: Duration,
) -> Result<(), CallError> {
    let deadline = deadline(port.now(), timeout);
    let service = port.service();
    let mut under_way = VecDeque::new();
    let mut begun = 0;
    let (mut result, mut mappable) = (Ok(()), false);
    while begun < length && result.is_ok() || !under_way.is_empty() {
        if begun < length && result.is_ok() && under_way.len() < UNDER_WAY {
            let next = piece(from, to).min(length - begun);
            let body = serve::request(&from.at(begun), &to.at(begun), next);
            let slot = Slot::new();
            let waiter = Waiter::Caller(Arc::clone(&slot));
            let (kind, lane) = (MessageKind::Call, Lane::Bulk);
            let outgoing = Outgoing { to: service, kind, lane, body, deadline };
            match port.begin(outgoing, Some(waiter)) {
                Ok(id) => {
                    under_way.push_back((slot, id));
                    begun += next;
                }
                Err(refused) => result = Err(refused.error),
            }
            continue;
        }
        let Some((slot, id)) = under_way.pop_front() else { break };
        let answer = cancel::wait(port, &slot, Some(id), None, || {
            Err(CallError::Cancelled { address: to.endpoint })
        });
        if let Ok(answer) = &answer {
            mappable |= serve::is_mappable(answer);
        }
        let done = answer.and_then(|answer| serve::done(&answer));
        result = result.and(done);
    }
    if mappable {
        // The next copy will need nobody else.
        port.map(from);
        port.map(to);
    }
    result
}
