//! The DVK's own endpoint in every container on every node: does there what endpoints of other nodes
//! ask for. Who asks is vouched for by the DVK as for any message, and checked by the exchange.

use crate::core::exchange::{Key, Manage, SERVICE};
use crate::core::inbox::MessageKind;
use crate::core::life::is_process;
use crate::core::rights::Rights;
use crate::dc::DcShared;
use crate::endpoint::{Endpoint, call};
use crate::error::CallError;
use crate::here::Here;
use crate::hosted::{self, GuestRequest, HostRequest};
use crate::ids::{Address, Lane};
use crate::message::Message;
use crate::moving::{self, MoveRequest};
use crate::node::Shared;
use crate::port::Port;
use crate::region::{Access, RegionAddress, serve};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Weak};
use std::time::Duration;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ServiceRequest {
    /// Do something to an endpoint of the service's node.
    Manage { number: u64, what: Manage },
    /// Where the container's registry is; asked by attached processes, which have no links.
    Registry,
    /// Copy between regions.
    Copy(serve::Copy),
    /// Bytes of a region of this node, for a copy that `asker` wants.
    Read { from: RegionAddress, length: u64, asker: Address },
    /// Whether `who` may copy from and to all regions of an endpoint of this process.
    MayCopy { number: u64, who: Address },
    /// A region of an attached process is granted.
    Grant { region: RegionAddress, to: Address, access: Access },
    /// It is shared no more.
    Unshare { region: RegionAddress },
    /// Take an endpoint.
    Move(MoveRequest),
    /// Something with an endpoint that an attached process serves.
    Host(HostRequest),
    /// An attached process is to take one.
    Guest(GuestRequest),
    /// The place of an endpoint; asked by attached processes, which are not told of moves.
    Where(Address),
}

/// What the service answers.
pub(crate) type ServiceReply = Result<(), CallError>;

/// Answers the questions of other nodes.
pub(crate) fn answer(shared: &Weak<Shared>, dc: &Weak<DcShared>, mut message: Message) {
    let (Some(shared), Some(dc)) = (shared.upgrade(), dc.upgrade()) else { return };
    let Some(reply) = message.take_reply() else { return };
    // Without an answer the asker hears that its request was dropped.
    let Ok(request) = postcard::from_bytes(&message.body) else { return };
    let result: ServiceReply = match request {
        ServiceRequest::Registry => {
            let registry = dc.registry(&shared);
            return reply.reply(postcard::to_stdvec(&registry).unwrap_or_default());
        }
        ServiceRequest::Where(endpoint) => {
            let place =
                shared.exchange.lock().unwrap().place_of(&Address { dc: dc.id(), ..endpoint });
            return reply.reply(postcard::to_stdvec(&place).unwrap_or_default());
        }
        ServiceRequest::Copy(copy) => {
            return serve::Here { shared, dc }.copy(message.source, copy, reply);
        }
        ServiceRequest::Read { from, length, asker } => {
            let here = serve::Here { shared, dc };
            return here.read(message.source, &from, length, asker, reply);
        }
        ServiceRequest::MayCopy { number, who } => {
            let key = Key { dc: dc.id(), number };
            shared.exchange.lock().unwrap().allows(&who, key, Rights::COPY)
        }
        ServiceRequest::Grant { region, to, access } => owned(&message.source, &region)
            .and_then(|()| crate::region::table::grant(&shared, &region, to, access)),
        ServiceRequest::Unshare { region } => owned(&message.source, &region)
            .map(|()| shared.processes.region_ended(shared.regions.remove(&region))),
        ServiceRequest::Manage { number, what } => {
            manage_here(&shared, &dc, &message.source, number, what)
        }
        ServiceRequest::Move(request) => {
            moving::answer(&shared, &dc, &message, reply, request);
            return;
        }
        ServiceRequest::Host(request) => {
            return hosted::host::answer(&shared, &dc, &message.source, reply, request);
        }
        ServiceRequest::Guest(request) => {
            return hosted::guest::answer(&shared, &dc, &message.source, reply, request);
        }
    };
    reply.reply(postcard::to_stdvec(&result).unwrap_or_default());
}

/// Whether a region is of the process that speaks.
fn owned(source: &Address, region: &RegionAddress) -> Result<(), CallError> {
    let Address { dc, node, incarnation, .. } = region.endpoint;
    let own = (source.dc, source.node, source.incarnation) == (dc, node, incarnation);
    own.then_some(()).ok_or(CallError::Denied { address: region.endpoint })
}

/// Asks a service, and waits.
pub(crate) fn ask(
    port: &Here,
    service: &Address,
    request: &ServiceRequest,
    timeout: Duration,
) -> ServiceReply {
    ask_for(port, service, request, timeout)?
}

fn ask_for<T: DeserializeOwned>(
    port: &Here,
    service: &Address,
    request: &ServiceRequest,
    timeout: Duration,
) -> Result<T, CallError> {
    let body = postcard::to_stdvec(request).map_err(|_| CallError::Malformed)?;
    let reply = call(port, MessageKind::Call, Lane::Small, service, body, timeout)?;
    postcard::from_bytes(&reply).map_err(|_| CallError::Malformed)
}

fn manage_here(
    shared: &Arc<Shared>,
    dc: &Arc<DcShared>,
    source: &Address,
    number: u64,
    what: Manage,
) -> Result<(), CallError> {
    let (key, mut commands) = (Key { dc: dc.id(), number }, Vec::new());
    let result = shared.exchange.lock().unwrap().manage(source, key, what, &mut commands);
    if result.is_ok() && what == Manage::Close {
        let handler = shared.handlers.write().unwrap().remove(&key);
        drop(handler);
        dc.give_name_back(shared, key);
    }
    shared.run(commands);
    result
}

/// Asks the daemon of an attached process for the address of the container's registry.
pub(crate) fn registry(port: &Here, timeout: Duration) -> Result<Address, CallError> {
    ask_for(port, &port.service(), &ServiceRequest::Registry, timeout)?
}

/// [`registry`] for async code.
pub(crate) async fn registry_async(
    client: &Endpoint,
    timeout: Duration,
) -> Result<Address, CallError> {
    let body = || postcard::to_stdvec(&ServiceRequest::Registry).map_err(|_| CallError::Malformed);
    let reply =
        client.begin_call(Lane::Small, &client.port().service(), timeout, body).await?.await?;
    postcard::from_bytes::<Result<Address, CallError>>(&reply).map_err(|_| CallError::Malformed)?
}

/// Does something to an endpoint, wherever it is, as the endpoint of a port.
pub(crate) fn manage(
    port: &Here,
    of: &Address,
    what: Manage,
    timeout: Duration,
) -> Result<(), CallError> {
    let own = port.address();
    if of.dc != own.dc {
        return Err(CallError::OtherDc { from: own.dc, to: of.dc });
    }
    let place = if port.shared.hub.is_some() && !is_process(of.incarnation) {
        ask_for(port, &port.service(), &ServiceRequest::Where(*of), timeout)?
    } else {
        port.shared.exchange.lock().unwrap().place_of(of)
    };
    if (place.node, place.incarnation) == port.shared.life() {
        return manage_here(&port.shared, &port.dc, &own, of.number, what);
    }
    let (node, incarnation) = (place.node, place.incarnation);
    let service = Address { dc: of.dc, node, incarnation, number: SERVICE };
    let request = ServiceRequest::Manage { number: of.number, what };
    ask(port, &service, &request, timeout)
}
