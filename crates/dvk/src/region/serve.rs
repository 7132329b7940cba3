//! What the DVK's own endpoints do for copies.
//!
//! Who wants a copy asks its node. That passes the request on to the node of the destination, which
//! copies within its own memory, or asks the source's node for the bytes ([`super::pull`]). Nodes tell each other for
//! whom they ask, and trust each other; of an attached process the request says it by its source.

use super::pull::Pull;
use super::{Access, RegionAddress};
use crate::core::exchange::{Key, SERVICE};
use crate::core::life::is_process;
use crate::core::rights::Rights;
use crate::dc::DcShared;
use crate::error::CallError;
use crate::ids::{Address, Lane};
use crate::message::ReplyTo;
use crate::node::Shared;
use crate::service::{ServiceReply, ServiceRequest};
use dvs_sys::memory::SharedMemory;
use std::sync::Arc;
use std::time::Duration;

/// Most bytes that one message brings; within a node sixteen times as much is copied at a time.
pub(super) const PIECE: u64 = 1 << 20;
/// Another node has so long for its part. The asker's own deadline is usually earlier.
const PART: Duration = Duration::from_secs(60);

type Result<T> = std::result::Result<T, CallError>;

/// A copy that is asked for.
#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
pub(crate) struct Copy {
    from: RegionAddress,
    to: RegionAddress,
    length: u64,
    /// For whom another node asks.
    asker: Option<Address>,
}

pub(super) fn request(from: &RegionAddress, to: &RegionAddress, length: u64) -> Vec<u8> {
    let copy = Copy { from: *from, to: *to, length, asker: None };
    encode(&ServiceRequest::Copy(copy))
}

pub(super) fn done(answer: &[u8]) -> Result<()> {
    postcard::from_bytes::<ServiceReply>(answer).map_err(|_| CallError::Malformed)?
}

/// Whether the asker may map the regions of the copy that this is the answer for.
pub(super) fn is_mappable(answer: &[u8]) -> bool {
    // Behind the encoding of a success.
    *answer == [0, 1]
}

fn encode(request: &ServiceRequest) -> Vec<u8> {
    // Plain data always has an encoding.
    postcard::to_stdvec(request).unwrap_or_default()
}

pub(super) fn answer(reply: ReplyTo, result: &ServiceReply) {
    reply.reply(postcard::to_stdvec(result).unwrap_or_default());
}

/// The container on this node, for which a request is served.
#[derive(Clone)]
pub(crate) struct Here {
    pub(crate) shared: Arc<Shared>,
    pub(crate) dc: Arc<DcShared>,
}

impl Here {
    fn is_own(&self, address: &Address) -> bool {
        address.node == self.shared.config.id
    }

    /// Asks the DVK's endpoint of a node, or of a process attached to this one.
    pub(super) fn ask(
        &self,
        lane: Lane,
        of: &Address,
        request: &ServiceRequest,
        then: impl FnOnce(Result<Vec<u8>>) + Send + 'static,
    ) {
        let incarnation = if self.is_own(of) {
            Some(of.incarnation)
        } else {
            self.shared.peer(of.node).and_then(|peer| peer.incarnation())
        };
        let client = self.dc.client(&self.shared);
        let (Some(incarnation), Ok(client)) = (incarnation, client) else {
            return then(Err(CallError::NotConnected { node: of.node }));
        };
        let service = Address { incarnation, number: SERVICE, ..*of };
        client.call_with(lane, &service, encode(request), PART, then);
    }

    /// Gives the memory of a part of a region if `who` may do with it what it wants.
    fn permitted(
        &self,
        who: Address,
        place: &RegionAddress,
        length: u64,
        wanted: Access,
        then: impl FnOnce(Result<Arc<SharedMemory>>) + Send + 'static,
    ) {
        let endpoint = place.endpoint;
        let found = self.shared.regions.find(place, length, &who, wanted);
        let (memory, granted) = match found {
            Ok(found) if endpoint.dc == self.dc.id() => found,
            Ok(_) => return then(Err(CallError::NoRegion { address: endpoint })),
            Err(error) => return then(Err(error)),
        };
        if granted {
            return then(Ok(memory));
        }
        if !is_process(endpoint.incarnation) {
            let key = Key { dc: endpoint.dc, number: endpoint.number };
            let allowed = self.shared.exchange.lock().unwrap().allows(&who, key, Rights::COPY);
            return then(allowed.map(|()| memory));
        }
        // The process itself knows who has which right over its endpoints.
        let request = ServiceRequest::MayCopy { number: endpoint.number, who };
        self.ask(Lane::Bulk, &endpoint, &request, move |answer| {
            then(answer.and_then(|answer| done(&answer)).map(|()| memory));
        });
    }

    /// Whether an attached process can copy between two regions by itself: each is its own, or it may
    /// map it.
    fn may_map(&self, who: &Address, places: [&RegionAddress; 2]) -> bool {
        is_process(who.incarnation)
            && places
                .into_iter()
                .all(|place| place.endpoint == *who || self.shared.regions.is_mappable(place, who))
    }

    /// Serves a copy.
    pub(crate) fn copy(self, source: Address, copy: Copy, reply: ReplyTo) {
        let Copy { from, to, length, asker } = copy;
        let who = asker.filter(|_| !is_process(source.incarnation)).unwrap_or(source);
        if from.endpoint.dc != source.dc || to.endpoint.dc != source.dc {
            let error = CallError::OtherDc { from: source.dc, to: from.endpoint.dc };
            return answer(reply, &Err(error));
        }
        let most = if from.endpoint.node == to.endpoint.node { PIECE * 16 } else { PIECE };
        if length > most {
            let size = usize::try_from(length).unwrap_or(usize::MAX);
            return answer(reply, &Err(CallError::TooLarge { size }));
        }
        if !self.is_own(&to.endpoint) {
            let request = ServiceRequest::Copy(Copy { asker: Some(who), ..copy });
            return self.ask(Lane::Bulk, &to.endpoint, &request, move |result| match result {
                Ok(result) => reply.reply(result),
                Err(error) => answer(reply, &Err(error)),
            });
        }
        let here = self.clone();
        self.permitted(who, &to, length, Access::WRITE, move |target| {
            let target = match target {
                Ok(target) => target,
                Err(error) => return answer(reply, &Err(error)),
            };
            // Bounds were checked by `find`.
            let at = |place: &RegionAddress| usize::try_from(place.offset).unwrap_or(usize::MAX);
            let size = usize::try_from(length).unwrap_or(usize::MAX);
            let (from_at, to_at) = (at(&from), at(&to));
            let copied = move |done: bool| {
                done.then_some(()).ok_or(CallError::NoRegion { address: to.endpoint })
            };
            if here.is_own(&from.endpoint) {
                let asked = here.clone();
                return asked.permitted(who, &from, length, Access::READ, move |origin| {
                    let result = origin
                        .and_then(|origin| copied(origin.copy(from_at, &target, to_at, size)));
                    if result.is_ok() && asker.is_none() && here.may_map(&who, [&from, &to]) {
                        return reply.reply(vec![0, 1]);
                    }
                    answer(reply, &result);
                });
            }
            Pull { here, asker: who, from, to, length, target, reply }.start();
        });
    }

    /// Gives bytes of a region to the node that another one's copy goes to.
    pub(crate) fn read(
        self,
        source: Address,
        from: &RegionAddress,
        length: u64,
        asker: Address,
        reply: ReplyTo,
    ) {
        if is_process(source.incarnation) || length > PIECE {
            return reply.reply(given(Err(CallError::Denied { address: from.endpoint })));
        }
        let (at, size) = (from.offset as usize, length as usize);
        self.permitted(asker, from, length, Access::READ, move |memory| {
            let address = asker;
            reply.reply(given(memory.and_then(|memory| {
                let mut bytes = Vec::with_capacity(size + 1);
                let done = memory.append(at, size, &mut bytes);
                done.then_some(bytes).ok_or(CallError::NoRegion { address })
            })));
        });
    }
}

/// Bytes, or why there are none; the last byte says which.
fn given(bytes: Result<Vec<u8>>) -> Vec<u8> {
    let (mut answer, kind) = match bytes {
        Ok(bytes) => (bytes, 1),
        Err(error) => (postcard::to_stdvec(&error).unwrap_or_default(), 0),
    };
    answer.push(kind);
    answer
}

pub(super) fn taken(mut answer: Vec<u8>) -> Result<Vec<u8>> {
    match answer.pop() {
        Some(1) => Ok(answer),
        Some(0) => Err(postcard::from_bytes(&answer).unwrap_or(CallError::Malformed)),
        _ => Err(CallError::Malformed),
    }
}
