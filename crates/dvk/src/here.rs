//! An endpoint of the exchange of this process, be it a node's daemon or attached to one.

use crate::core::exchange::{
    EndpointStatistics, Key, Manage, SERVICE, Submission, answer_elsewhere,
};
use crate::core::frame::{Frame, Status};
use crate::core::inbox::{From, MessageKind, ReplyToken};
use crate::dc::{Dc, DcShared};
use crate::deliver::{self, Handler, Waiter, in_handler};
use crate::error::CallError;
use crate::ids::{Address, Lane, Place};
use crate::lead;
use crate::message::Message;
use crate::node::{NodeConfig, Shared};
use crate::port::{Answers, Completion, Handoff, Outgoing, Port, Refused};
use crate::region::{Access, RegionAddress};
use crate::service::{self, ServiceRequest};
use dvs_sys::memory::SharedMemory;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The daemon has so long to note a grant.
const GRANT: Duration = Duration::from_secs(10);

pub(crate) struct Here {
    pub(crate) shared: Arc<Shared>,
    pub(crate) dc: Arc<DcShared>,
    pub(crate) key: Key,
    address: Address,
    pub(crate) name: Option<Arc<str>>,
    /// It has moved to another node.
    elsewhere: AtomicBool,
    /// Messages that it has sent and received without the exchange, which counts all others.
    sent: AtomicU64,
    received: AtomicU64,
}

impl Here {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        dc: &Arc<DcShared>,
        key: Key,
        name: Option<&str>,
    ) -> Self {
        let (dc, shared) = (Arc::clone(dc), Arc::clone(shared));
        let NodeConfig { id: node, incarnation, .. } = shared.config;
        let address = Address { dc: key.dc, node, incarnation, number: key.number };
        Here {
            shared,
            dc,
            key,
            address,
            name: name.map(Into::into),
            elsewhere: AtomicBool::new(false),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
        }
    }

    /// One that was made on another node, and has moved here.
    pub(crate) fn adopted(self, address: Address) -> Self {
        Here { address, ..self }
    }

    pub(crate) fn dc(&self) -> Dc {
        Dc::of(&self.shared, &self.dc)
    }

    /// A message that has come already needs no waiter.
    #[inline(never)]
    fn take_waiting(&self, from: &From) -> Option<Message> {
        let mut commands = Vec::new();
        let taken =
            self.shared.exchange.lock().unwrap().take_waiting(self.key, *from, &mut commands);
        self.shared.run(commands);
        Some(Message::new(Arc::clone(&self.shared) as _, taken?))
    }

    /// The endpoint is on another node now: the end of this handle is not its end.
    pub(crate) fn gone_elsewhere(&self) {
        self.elsewhere.store(true, Ordering::Release);
    }
}

impl Port for Here {
    fn address(&self) -> Address {
        self.address
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    fn now(&self) -> u64 {
        self.shared.now()
    }

    fn begin(&self, outgoing: Outgoing, mut waiter: Option<Waiter>) -> Result<u64, Refused> {
        let shared = &self.shared;
        let due = waiter.is_some().then_some(outgoing.deadline);
        if let Some(hub) = &shared.hub
            && hub.has_room(outgoing.to.incarnation)
        {
            let Outgoing { to, kind, lane, ref body, deadline } = outgoing;
            let ways = shared.ways.load(Ordering::Acquire);
            let header = shared.exchange.lock().unwrap().submit_directly(
                self.key,
                &to,
                kind,
                body.len(),
                deadline,
                &mut waiter,
            );
            if let Some(header) = header {
                let Place { node, incarnation } = to.birthplace();
                hub.send((node, incarnation), lane, Frame { header, body: outgoing.body });
                if shared.ways.load(Ordering::Acquire) != ways {
                    shared.late(&to, to.birthplace());
                }
                if let Some(due) = due {
                    shared.timer.due(due);
                }
                return Ok(header.request);
            }
        }
        let is_near = outgoing.to.node == shared.config.id && shared.hub.is_none();
        let room = is_near || shared.has_room(outgoing.to.birthplace(), outgoing.lane);
        let Outgoing { to, kind, lane, body, deadline } = outgoing;
        let submission = Submission { source: self.key, to, kind, lane, body, deadline };
        let mut commands = deliver::commands();
        let ways = shared.ways.load(Ordering::Acquire);
        let mut exchange = shared.exchange.lock().unwrap();
        let place = exchange.place_of(&to);
        if let Some(Waiter::Caller(slot)) = &waiter
            && shared.hub.is_none()
            && place == to.birthplace()
        {
            slot.expect(place.node, lane);
        }
        let result = exchange.submit(submission, waiter, room, &mut commands);
        if shared.hub.is_none() {
            shared.send_routed(exchange, &to, &mut commands);
        } else {
            drop(exchange);
        }
        shared.run(commands);
        if shared.hub.is_some() && shared.ways.load(Ordering::Acquire) != ways {
            shared.late(&to, place);
        }
        if let Some(due) = due {
            shared.timer.due(due);
        }
        result.map_err(|rejected| {
            let Submission { to, kind, lane, body, deadline, .. } = rejected.submission;
            let outgoing = Outgoing { to, kind, lane, body, deadline };
            Refused { error: rejected.error, outgoing, waiter: rejected.waiter }
        })
    }

    fn call_directly(
        &self,
        kind: MessageKind,
        lane: Lane,
        to: &Address,
        body: &mut Vec<u8>,
    ) -> Handoff {
        let Some(hub) = &self.shared.hub else { return Handoff::Declined };
        hub.call_directly(&self.shared, (self.key, to), (kind, lane), body, &self.sent)
    }

    fn receive_directly(&self, from: &From) -> Option<Message> {
        let hub = self.shared.hub.as_ref();
        hub.and_then(|hub| hub.receive_directly(&self.shared, self.key, from, &self.received))
            .or_else(|| self.take_waiting(from))
    }

    fn wait_for_room(&self, deadline: u64) {
        self.shared.wait_for_room(deadline);
    }

    fn notify(&self, to: &Address, bits: u64) -> Result<(), CallError> {
        let mut commands = Vec::new();
        let mut exchange = self.shared.exchange.lock().unwrap();
        let result = exchange.notify(self.key, to, bits, &mut commands);
        drop(exchange);
        self.shared.run(commands);
        result
    }

    fn receive(&self, from: From, deadline: u64, waiter: Waiter) -> Option<u64> {
        let mut commands = deliver::commands();
        let mut exchange = self.shared.exchange.lock().unwrap();
        let waits = exchange.receive(self.key, from, deadline, waiter, &mut commands);
        drop(exchange);
        self.shared.run(commands);
        if waits.is_some() {
            self.shared.timer.due(deadline);
        }
        waits
    }

    fn cancel(&self, id: u64) {
        let mut commands = Vec::new();
        self.shared.exchange.lock().unwrap().cancel(id, &mut commands);
        self.shared.run(commands);
    }

    fn limits_later(&self) -> bool {
        self.shared.hub.is_some()
    }

    fn limit(&self, id: u64, deadline: u64) {
        if deadline != u64::MAX {
            self.shared.exchange.lock().unwrap().limit(id, deadline);
            self.shared.timer.due(deadline);
        }
    }

    fn block(&self, on: &dyn Completion, long: &mut dyn FnMut()) {
        // Reads the answer itself if it can.
        if let Some((node, lane)) = on.comes_by()
            && let Some(peer) = self.shared.peer(node)
        {
            lead::lead(&self.shared, &peer, lane, on);
        }
        // What a batch of this thread holds back may be what is waited for. The exchange or the
        // registry, which owns the other end, completes everything at its deadline at the latest,
        // or when the node is closed.
        crate::batch::flush();
        match &self.shared.hub {
            Some(hub) => hub.block(&self.shared, on, long),
            None => {
                long();
                on.block();
            }
        }
    }

    fn attend(&self) {
        if let Some(hub) = &self.shared.hub {
            hub.attend();
        }
    }

    fn set_handler(&self, handler: Box<Handler>) {
        self.attend();
        self.shared.handlers.write().unwrap().insert(self.key, Arc::from(handler));
        let mut commands = Vec::new();
        self.shared.exchange.lock().unwrap().set_handler(self.key, &mut commands);
        self.shared.run(commands);
    }

    fn manage(&self, of: &Address, what: Manage, timeout: Duration) -> Result<(), CallError> {
        service::manage(self, of, what, timeout)
    }

    fn service(&self) -> Address {
        let NodeConfig { id, incarnation, .. } = self.shared.config;
        let (node, incarnation) =
            self.shared.hub.as_ref().map_or((id, incarnation), |hub| hub.daemon());
        Address { dc: self.address.dc, node, incarnation, number: SERVICE }
    }

    fn share(&self, length: usize) -> Result<(Arc<SharedMemory>, RegionAddress), CallError> {
        if self.statistics().is_none() {
            return Err(CallError::Closed);
        }
        let busy = CallError::Busy { address: self.address };
        let created = SharedMemory::create(c"dvk-region", length.max(1));
        let (memory, fd) = created.map_err(|_| busy.clone())?;
        let memory = Arc::new(memory);
        let shared = &self.shared;
        let place =
            RegionAddress { endpoint: self.address, region: shared.regions.number(), offset: 0 };
        let done = match &shared.hub {
            None => shared.regions.insert(&place, Arc::clone(&memory), fd),
            Some(_) if in_handler() => return Err(CallError::InHandler),
            Some(hub) => {
                let done = hub.share(shared, &place, memory.len(), fd.as_fd());
                if done {
                    hub.mapped.insert(&place, self.key.number, Arc::clone(&memory));
                }
                done
            }
        };
        done.then_some((memory, place)).ok_or(busy)
    }

    fn grant(&self, region: &RegionAddress, to: &Address, access: Access) -> Result<(), CallError> {
        if self.shared.hub.is_none() {
            return crate::region::table::grant(&self.shared, region, *to, access);
        }
        let request = ServiceRequest::Grant { region: *region, to: *to, access };
        service::ask(self, &self.service(), &request, GRANT)
    }

    fn unshare(&self, region: &RegionAddress) {
        let Some(hub) = &self.shared.hub else {
            let ended = self.shared.regions.remove(region);
            return self.shared.processes.region_ended(ended);
        };
        hub.mapped.remove(region.endpoint, region.region);
        let request = ServiceRequest::Unshare { region: *region };
        let Ok(body) = postcard::to_stdvec(&request) else { return };
        // This endpoint may be closed. If it cannot be said at all the process ends, and its regions with it.
        if let Ok(client) = self.dc.client(&self.shared) {
            client.call_soon(Lane::Small, self.service(), body, GRANT, |_, _| ());
        }
    }

    fn mapped(&self, place: &RegionAddress) -> Option<Arc<SharedMemory>> {
        self.shared.hub.as_ref()?.mapped.get(place, self.key.number)
    }

    fn map(&self, place: &RegionAddress) {
        if let Some(hub) = &self.shared.hub
            && self.mapped(place).is_none()
        {
            hub.map(&self.shared, place, self.key.number);
        }
    }

    fn statistics(&self) -> Option<EndpointStatistics> {
        let mut figures = self.shared.exchange.lock().unwrap().endpoint_statistics(self.key)?;
        figures.sent += self.sent.load(Ordering::Relaxed);
        figures.received += self.received.load(Ordering::Relaxed);
        Some(figures)
    }

    fn here(&self) -> Option<&Here> {
        // An attached process has no word in where endpoints are.
        self.shared.hub.is_none().then_some(self)
    }

    fn end(&self) {
        if let Some(name) = &self.name {
            self.dc.disown(self.key, name);
        }
        if self.elsewhere.load(Ordering::Acquire) {
            return;
        }
        let mut commands = Vec::new();
        self.shared.exchange.lock().unwrap().unbind(self.key, &mut commands);
        let handler = self.shared.handlers.write().unwrap().remove(&self.key);
        drop(handler);
        self.shared.run(commands);
        if let Some(name) = &self.name {
            self.dc.unbind_later(&self.shared, name, self.address);
        }
    }
}

impl Answers for Shared {
    fn answer(self: Arc<Self>, token: ReplyToken, answer: Result<Vec<u8>, Status>) {
        let own = Place { node: self.config.id, incarnation: self.config.incarnation };
        let Place { node, incarnation } = token.at;
        if token.at != own {
            let frame = answer_elsewhere(own, &token, answer);
            return self.transmit(node, incarnation, token.lane, frame);
        }
        let mut commands = Vec::new();
        self.exchange.lock().unwrap().reply(token, answer, &mut commands);
        self.run(commands);
    }
}
