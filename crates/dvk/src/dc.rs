//! A distributed container as one node sees it: making endpoints and finding them by name.

use crate::attach;
use crate::cancel;
use crate::core::exchange::{Key, REGISTRY};
use crate::core::inbox::MessageKind;
use crate::core::life::ends_with;
use crate::core::registry::{Authority, Cache, RegistryReply, RegistryRequest, Role};
use crate::deliver::{Slot, in_handler};
use crate::endpoint::{Endpoint, call_noted};
use crate::error::{CallError, ConnectError, NameError};
use crate::here::Here;
use crate::hosted;
use crate::ids::{Address, DcId, Lane, NodeId, Place};
use crate::message::{Message, ReplyTo};
use crate::moving::Welcomes;
use crate::node::Shared;
use crate::pending::{look, pause};
use crate::port::{Port, after};
use crate::service;
use std::collections::{BTreeSet, HashMap};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// Binding a name takes at most so long.
const BIND: Duration = Duration::from_secs(10);
/// While the home node is not connected, it is tried again this often.
const AGAIN: Duration = Duration::from_millis(10);
/// An answer of the registry may take so much longer than the wait that it was asked for.
const GRACE: Duration = Duration::from_secs(5);

/// A container on this node. Cheap to clone.
#[derive(Clone)]
pub struct Dc {
    pub(crate) shared: Arc<Shared>,
    pub(crate) dc: Arc<DcShared>,
}

pub(crate) struct DcShared {
    id: DcId,
    home: NodeId,
    authority: Mutex<Authority<Asker>>,
    cache: Mutex<Cache>,
    /// Asks the registry. None if the container could not be opened.
    client: Option<Key>,
    /// Where an attached process found the registry last.
    registry: Mutex<Option<Address>>,
    /// The names that endpoints here have or stand by for, by their numbers: for whoever ends one of them.
    names: Mutex<HashMap<u64, (Arc<str>, Address)>>,
    pub(crate) welcomes: Welcomes,
}

/// Who asked the registry.
enum Asker {
    Here(Arc<Slot<RegistryReply>>),
    /// Nobody waits for the answer.
    Nobody,
    Callback(Box<dyn FnOnce(RegistryReply) + Send>),
    Elsewhere(ReplyTo),
}

impl Asker {
    fn answer(self, reply: &RegistryReply) {
        match self {
            Asker::Here(slot) => slot.fill(reply.clone()),
            Asker::Nobody => {}
            Asker::Callback(callback) => callback(reply.clone()),
            Asker::Elsewhere(to) => to.reply(postcard::to_stdvec(reply).unwrap_or_default()),
        }
    }
}

/// A question that may wait at the registry. It is taken back when this is dropped, or those that were
/// given up would fill the registry, some for ever.
enum Asked<'a> {
    /// It has not been sent, or was answered.
    Not,
    Here(&'a DcShared, &'a Arc<Slot<RegistryReply>>),
    /// By whom, of whom, and the number of the call, which a post to the registry then names.
    Elsewhere(&'a Endpoint, Address, u64),
}

impl Asked<'_> {
    fn answered(self) {
        // It owns nothing.
        std::mem::forget(self);
    }
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        match self {
            Asked::Not => {}
            Asked::Here(dc, slot) => {
                dc.withdraw(|asker| matches!(asker, Asker::Here(it) if Arc::ptr_eq(it, slot)));
            }
            Asked::Elsewhere(client, registry, call) => {
                client.post_soon(Lane::Small, *registry, call.to_le_bytes().to_vec());
            }
        }
    }
}

fn resolve_request(name: &str, timeout: Duration) -> RegistryRequest {
    let wait = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
    RegistryRequest::Resolve { name: name.into(), wait }
}

impl std::fmt::Debug for Dc {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Dc({}, home {})", self.dc.id, self.dc.home)
    }
}

impl Dc {
    pub(crate) fn of(shared: &Arc<Shared>, dc: &Arc<DcShared>) -> Dc {
        Dc { shared: Arc::clone(shared), dc: Arc::clone(dc) }
    }

    pub(crate) fn open(shared: &Arc<Shared>, id: DcId, home: NodeId) -> Dc {
        let mut dcs = shared.dcs.lock().unwrap();
        if let Some(dc) = dcs.get(&id) {
            return Dc { shared: Arc::clone(shared), dc: Arc::clone(dc) };
        }
        let mut exchange = shared.exchange.lock().unwrap();
        let mut client = None;
        let (mut registry, mut service) = (None, None);
        if !shared.is_closed() {
            exchange.open_dc(id);
            client = exchange.bind(id);
            service = exchange.bind_service(id);
            if home == shared.config.id && shared.hub.is_none() {
                registry = exchange.bind_registry(id);
            }
        }
        drop(exchange);
        let dc = Arc::new(DcShared {
            id,
            home,
            authority: Mutex::default(),
            cache: Mutex::default(),
            client,
            registry: Mutex::default(),
            names: Mutex::default(),
            welcomes: Welcomes::default(),
        });
        dcs.insert(id, Arc::clone(&dc));
        drop(dcs);
        let this = Dc { shared: Arc::clone(shared), dc };
        if let Some(key) = registry {
            this.serve(key);
        }
        if let Some(key) = service {
            let (shared, dc) = (Arc::downgrade(&this.shared), Arc::downgrade(&this.dc));
            let endpoint = this.dc.borrow(&this.shared, key);
            endpoint.set_handler(move |message| service::answer(&shared, &dc, message));
        }
        this
    }

    /// Its number.
    #[must_use]
    #[doc(hidden)]
    pub fn id(&self) -> DcId {
        self.dc.id
    }

    /// The node that keeps its names.
    #[must_use]
    #[doc(hidden)]
    pub fn home(&self) -> NodeId {
        self.dc.home
    }

    /// From now on only these nodes, and this one, reach the container's endpoints here.
    #[doc(hidden)]
    pub fn restrict(&self, nodes: &[NodeId]) {
        let nodes: BTreeSet<NodeId> = nodes.iter().copied().collect();
        self.shared.exchange.lock().unwrap().restrict_dc(self.dc.id, nodes);
    }

    /// Makes an endpoint without a name.
    ///
    /// # Errors
    /// When the container or its node is closed, or there are too many endpoints.
    pub fn endpoint(&self) -> Result<Endpoint, NameError> {
        Ok(self.dc.make(&self.shared, self.key()?, None))
    }

    /// Makes an endpoint that can [move](Endpoint::move_to), with a name or without. In the node's own
    /// process every endpoint can. In a program that is [attached](crate::attach) the daemon has it, and
    /// the program asks for each message: so it is slower than others, and has no regions and copies
    /// nothing. What it has received and not answered when it moves goes along as a [`crate::Ticket`], or
    /// its caller waits in vain.
    ///
    /// # Errors
    /// As [`Dc::bind`]; [`NameError::Full`] also when the program has too many.
    #[doc(hidden)]
    pub fn movable(&self, name: Option<&str>) -> Result<Endpoint, NameError> {
        match name {
            _ if self.shared.hub.is_some() => hosted::guest::open(self, name),
            Some(name) => self.bind(name),
            None => self.endpoint(),
        }
    }

    /// [`Dc::movable`] for async code, see [`Dc::bind_async`].
    ///
    /// # Errors
    /// As [`Dc::movable`].
    #[doc(hidden)]
    pub async fn movable_async(&self, name: Option<&str>) -> Result<Endpoint, NameError> {
        match name {
            _ if self.shared.hub.is_some() => hosted::guest::open_async(self, name).await,
            Some(name) => self.bind_async(name).await,
            None => self.endpoint(),
        }
    }

    /// An endpoint whose name is yet to be bound.
    pub(crate) fn make(&self, name: Option<String>) -> Result<Endpoint, NameError> {
        Ok(self.dc.make(&self.shared, self.key()?, name))
    }

    /// Makes an endpoint with a name; waits for the home node if it is elsewhere.
    ///
    /// # Errors
    /// The name is taken, or the registry cannot be asked.
    pub fn bind(&self, name: &str) -> Result<Endpoint, NameError> {
        self.bind_as(name, Role::Primary).map(|(endpoint, _)| endpoint)
    }

    /// Makes an endpoint that stands by for a name, and says who has it now: the endpoint itself if
    /// nobody else does. When all before it are gone it has the name, and receives a message whose
    /// [`crate::Message::is_promotion`] is true.
    ///
    /// # Errors
    /// Too many stand by, or the registry cannot be asked.
    #[doc(hidden)]
    pub fn bind_as(&self, name: &str, role: Role) -> Result<(Endpoint, Address), NameError> {
        let endpoint = self.make(Some(name.into()))?;
        let request =
            RegistryRequest::Bind { name: name.into(), address: endpoint.address(), role };
        let holder = self.ask(request, BIND)?;
        Ok(self.bound(endpoint, role, holder))
    }

    /// [`Dc::bind`] for async code, on any executor. It begins when it is first polled; a future that is
    /// dropped gives the name back.
    ///
    /// # Errors
    /// As [`Dc::bind`].
    #[doc(hidden)]
    pub async fn bind_async(&self, name: &str) -> Result<Endpoint, NameError> {
        self.bind_as_async(name, Role::Primary).await.map(|(endpoint, _)| endpoint)
    }

    /// [`Dc::bind_as`] for async code, see [`Dc::bind_async`].
    ///
    /// # Errors
    /// As [`Dc::bind_as`].
    #[doc(hidden)]
    pub async fn bind_as_async(
        &self,
        name: &str,
        role: Role,
    ) -> Result<(Endpoint, Address), NameError> {
        let endpoint = self.make(Some(name.into()))?;
        let request =
            RegistryRequest::Bind { name: name.into(), address: endpoint.address(), role };
        let holder = self.ask_async(request, BIND).await?;
        Ok(self.bound(endpoint, role, holder))
    }

    fn bound(
        &self,
        endpoint: Endpoint,
        role: Role,
        holder: Option<Address>,
    ) -> (Endpoint, Address) {
        let holder = holder.unwrap_or_else(|| endpoint.address());
        if role == Role::Replica {
            // Whom this node asked for before is not whom it would find now.
            self.dc.cache.lock().unwrap().stale(&holder);
        }
        (endpoint, holder)
    }

    /// The address of the endpoint that has a name, waiting for it to be bound.
    ///
    /// # Errors
    /// Nobody has bound it in time, or the registry cannot be asked.
    pub fn resolve(&self, name: &str, timeout: Duration) -> Result<Address, NameError> {
        if let Some(address) = self.cached(name) {
            return Ok(address);
        }
        self.found(name, self.ask(resolve_request(name, timeout), timeout)?)
    }

    /// [`Dc::resolve`] for async code, on any executor. It begins when it is first polled; a future that
    /// is dropped takes its question back.
    ///
    /// # Errors
    /// As [`Dc::resolve`].
    #[doc(hidden)]
    pub async fn resolve_async(&self, name: &str, timeout: Duration) -> Result<Address, NameError> {
        if let Some(address) = self.cached(name) {
            return Ok(address);
        }
        self.found(name, self.ask_async(resolve_request(name, timeout), timeout).await?)
    }

    /// The cache hears of a node's end later than its observers may, so the exchange is asked too.
    fn cached(&self, name: &str) -> Option<Address> {
        let address = self.dc.cache.lock().unwrap().get(name)?;
        self.shared.exchange.lock().unwrap().check_address(&address).is_ok().then_some(address)
    }

    fn found(&self, name: &str, answer: Option<Address>) -> Result<Address, NameError> {
        let address = answer.ok_or(NameError::Registry(CallError::Malformed))?;
        // A process is not told of every end, as a node is: it asks each time.
        if address.node != self.shared.config.id && self.shared.hub.is_none() {
            self.dc.cache.lock().unwrap().insert(name.into(), address);
            // The registry may have answered before it heard of an end that is known here already.
            if self.shared.exchange.lock().unwrap().check_address(&address).is_err() {
                self.dc.stale(&address);
            }
        }
        Ok(address)
    }

    /// Lets processes of this machine attach to the container by [`crate::attach`], at a unix socket
    /// whose permissions are `mode`: whoever may write it may attach. A socket that nobody listens
    /// at any more is replaced.
    ///
    /// # Errors
    /// When the socket cannot be made.
    #[doc(hidden)]
    pub fn listen(&self, path: impl AsRef<Path>, mode: u32) -> Result<(), ConnectError> {
        attach::daemon::listen(&self.shared, (self.dc.id, self.dc.home), path.as_ref(), mode)
    }

    /// [`Dc::listen`] at a socket that listens already.
    ///
    /// # Errors
    /// When the node is closed, or cannot watch it.
    #[doc(hidden)]
    pub fn listen_at(&self, socket: UnixListener) -> Result<(), ConnectError> {
        attach::daemon::serve(&self.shared, (self.dc.id, self.dc.home), socket, None)
    }

    /// Attaches the process that has the other end of a connection, or will get it.
    #[doc(hidden)]
    pub fn admit(&self, connection: UnixStream) {
        attach::daemon::admit(&self.shared, (self.dc.id, self.dc.home), connection);
    }

    /// Closes the container on this node: its endpoints end, who waits hears so.
    #[doc(hidden)]
    pub fn close(&self) {
        self.shared.processes.close_dc(self.dc.id);
        self.shared.dcs.lock().unwrap().remove(&self.dc.id);
        self.dc.close(&self.shared);
    }

    fn key(&self) -> Result<Key, NameError> {
        let mut exchange = self.shared.exchange.lock().unwrap();
        match exchange.bind(self.dc.id) {
            Some(key) => Ok(key),
            None if exchange.is_open(self.dc.id) => Err(NameError::Full),
            None => Err(NameError::Registry(CallError::Closed)),
        }
    }

    pub(crate) fn ask(&self, request: RegistryRequest, timeout: Duration) -> RegistryReply {
        if in_handler() {
            return Err(NameError::Registry(CallError::InHandler));
        }
        let until = after(timeout);
        if self.keeps_names() {
            let slot = Slot::new();
            self.dc.request(&self.shared, request, Asker::Here(Arc::clone(&slot)));
            let asked = Asked::Here(&self.dc, &slot);
            let reply =
                cancel::wait(&self.client()?, &slot, None, None, || Err(NameError::Cancelled));
            if reply != Err(NameError::Cancelled) {
                asked.answered();
            }
            return reply;
        }
        loop {
            match self.ask_home(&request, timeout.saturating_add(GRACE)) {
                Ok(reply) => return reply,
                Err(error) => self.is_early(error, until)?,
            }
            if cancel::requested() {
                return Err(NameError::Cancelled);
            }
            std::thread::sleep(AGAIN);
        }
    }

    async fn ask_async(&self, request: RegistryRequest, timeout: Duration) -> RegistryReply {
        let until = after(timeout);
        if self.keeps_names() {
            let slot = Slot::new();
            self.dc.request(&self.shared, request, Asker::Here(Arc::clone(&slot)));
            let asked = Asked::Here(&self.dc, &slot);
            let reply = std::future::poll_fn(|context| look(&slot, context)).await;
            asked.answered();
            return reply;
        }
        loop {
            match self.ask_home_async(&request, timeout.saturating_add(GRACE)).await {
                Ok(reply) => return reply,
                Err(error) => self.is_early(error, until)?,
            }
            pause(&self.shared, AGAIN).await;
        }
    }

    fn keeps_names(&self) -> bool {
        self.dc.home == self.shared.config.id && self.shared.hub.is_none()
    }

    /// `Ok`: the question is to be asked again.
    fn is_early(&self, error: CallError, until: Instant) -> Result<(), NameError> {
        match error {
            _ if self.shared.is_closed() => Err(NameError::Registry(CallError::Closed)),
            CallError::Cancelled { .. } => Err(NameError::Cancelled),
            // The home node may not be connected yet, or not have opened the container yet.
            CallError::NotConnected { .. }
            | CallError::NoDc { .. }
            | CallError::NoEndpoint { .. }
                if Instant::now() < until =>
            {
                Ok(())
            }
            error => Err(NameError::Registry(error)),
        }
    }

    fn ask_home(
        &self,
        request: &RegistryRequest,
        timeout: Duration,
    ) -> Result<RegistryReply, CallError> {
        if self.shared.hub.is_some() {
            let registry = service::registry(&self.client()?, timeout)?;
            *self.dc.registry.lock().unwrap() = Some(registry);
        }
        let (client, registry) = (self.dc.client(&self.shared)?, self.dc.registry(&self.shared)?);
        let body = postcard::to_stdvec(request).map_err(|_| CallError::Malformed)?;
        let mut asked = Asked::Not;
        let sent = |call| asked = Asked::Elsewhere(&client, registry, call);
        let reply = call_noted(
            client.port(),
            MessageKind::Call,
            Lane::Small,
            &registry,
            body,
            timeout,
            sent,
        );
        if !matches!(reply, Err(CallError::Cancelled { .. })) {
            asked.answered();
        }
        postcard::from_bytes(&reply?).map_err(|_| CallError::Malformed)
    }

    async fn ask_home_async(
        &self,
        request: &RegistryRequest,
        timeout: Duration,
    ) -> Result<RegistryReply, CallError> {
        let client = self.dc.client(&self.shared)?;
        if self.shared.hub.is_some() {
            let registry = service::registry_async(&client, timeout).await?;
            *self.dc.registry.lock().unwrap() = Some(registry);
        }
        let registry = self.dc.registry(&self.shared)?;
        let body = || postcard::to_stdvec(request).map_err(|_| CallError::Malformed);
        let call = client.begin_call(Lane::Small, &registry, timeout, body).await?;
        let asked = call.id().map_or(Asked::Not, |id| Asked::Elsewhere(&client, registry, id));
        let reply = call.await;
        asked.answered();
        postcard::from_bytes(&reply?).map_err(|_| CallError::Malformed)
    }

    pub(crate) fn client(&self) -> Result<Here, CallError> {
        let client = self.dc.client.ok_or(CallError::Closed)?;
        Ok(Here::new(&self.shared, &self.dc, client, None))
    }

    /// Answers other nodes' questions.
    fn serve(&self, key: Key) {
        let endpoint = self.dc.borrow(&self.shared, key);
        let shared: Weak<Shared> = Arc::downgrade(&self.shared);
        let dc = Arc::downgrade(&self.dc);
        endpoint.set_handler(move |mut message: Message| {
            let (Some(shared), Some(dc)) = (shared.upgrade(), dc.upgrade()) else { return };
            let Some(reply) = message.take_reply() else {
                // A question is taken back, see `Asked`.
                let Ok(call) = message.body[..].try_into().map(u64::from_le_bytes) else { return };
                return dc.withdraw(|asker| match asker {
                    Asker::Elsewhere(to) => to
                        .token()
                        .is_some_and(|it| it.caller == message.source && it.request == call),
                    _ => false,
                });
            };
            debug_assert_eq!(message.kind, MessageKind::Call);
            // Without an answer the asker hears that its request was dropped.
            let Ok(request) = postcard::from_bytes(&message.body) else { return };
            if matches!(request, RegistryRequest::Move { endpoint, .. } if endpoint.dc != dc.id) {
                return;
            }
            let Address { node, incarnation, .. } = message.source;
            dc.request_from(&shared, node, incarnation, request, Asker::Elsewhere(reply));
        });
    }
}

impl DcShared {
    pub(crate) fn id(&self) -> DcId {
        self.id
    }

    /// The endpoint by which the DVK itself asks others.
    pub(crate) fn client(self: &Arc<Self>, shared: &Arc<Shared>) -> Result<Endpoint, CallError> {
        Ok(self.borrow(shared, self.client.ok_or(CallError::Closed)?))
    }

    fn make(self: &Arc<Self>, shared: &Arc<Shared>, key: Key, name: Option<String>) -> Endpoint {
        self.own(shared, Here::new(shared, self, key, name.as_deref()), name)
    }

    fn own(&self, shared: &Arc<Shared>, port: Here, name: Option<String>) -> Endpoint {
        if let Some(name) = &port.name {
            self.names.lock().unwrap().insert(port.key.number, (Arc::clone(name), port.address()));
        }
        Endpoint::new(Box::new(port), Arc::clone(shared) as _, name, true)
    }

    /// A handle with this name is closed. Its endpoint may have moved away and back, and have another one by now.
    pub(crate) fn disown(&self, key: Key, name: &Arc<str>) {
        let mut names = self.names.lock().unwrap();
        if names.get(&key.number).is_some_and(|(known, _)| Arc::ptr_eq(known, name)) {
            names.remove(&key.number);
        }
    }

    /// An endpoint was ended by another one: its name goes to who stands by, whatever its owner does.
    pub(crate) fn give_name_back(self: &Arc<Self>, shared: &Arc<Shared>, key: Key) {
        let named = self.names.lock().unwrap().remove(&key.number);
        if let Some((name, address)) = named {
            self.unbind_later(shared, &name, address);
        }
    }

    /// A handle of an endpoint that has moved here.
    pub(crate) fn adopt(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        address: Address,
        name: Option<String>,
    ) -> Endpoint {
        let key = Key { dc: address.dc, number: address.number };
        self.own(shared, Here::new(shared, self, key, name.as_deref()).adopted(address), name)
    }

    /// A handle whose end does not end the endpoint, for the container's own ones.
    fn borrow(self: &Arc<Self>, shared: &Arc<Shared>, key: Key) -> Endpoint {
        let port = Here::new(shared, self, key, None);
        Endpoint::new(Box::new(port), Arc::clone(shared) as _, None, false)
    }

    pub(crate) fn registry(&self, shared: &Shared) -> Result<Address, CallError> {
        let node = self.home;
        if shared.hub.is_some() {
            return self.registry.lock().unwrap().ok_or(CallError::NotConnected { node });
        }
        if node == shared.config.id {
            let incarnation = shared.config.incarnation;
            return Ok(Address { dc: self.id, node, incarnation, number: REGISTRY });
        }
        let peer = shared.peer(node).and_then(|peer| peer.incarnation());
        let incarnation = peer.ok_or(CallError::NotConnected { node })?;
        Ok(Address { dc: self.id, node, incarnation, number: REGISTRY })
    }

    fn request(&self, shared: &Arc<Shared>, request: RegistryRequest, asker: Asker) {
        let (node, incarnation) = (shared.config.id, shared.config.incarnation);
        self.request_from(shared, node, incarnation, request, asker);
    }

    fn request_from(
        &self,
        shared: &Arc<Shared>,
        node: NodeId,
        incarnation: u64,
        request: RegistryRequest,
        asker: Asker,
    ) {
        let mut answers = Vec::new();
        let mut authority = self.authority.lock().unwrap();
        authority.request(shared.now(), node, incarnation, request, asker, &mut answers);
        let next = authority.next_deadline();
        let promoted = authority.take_promoted();
        let moved = authority.take_moved();
        drop(authority);
        for (endpoint, place, epoch) in moved {
            let mut commands = Vec::new();
            let mut exchange = shared.exchange.lock().unwrap();
            exchange.announce(endpoint, place, epoch, &mut commands);
            drop(exchange);
            shared.run(commands);
        }
        for (asker, reply) in answers {
            asker.answer(&reply);
        }
        self.tell_promoted(shared, &promoted);
        if let Some(next) = next {
            shared.timer.due(next);
        }
    }

    fn withdraw(&self, is_it: impl Fn(&Asker) -> bool) {
        let gone = self.authority.lock().unwrap().withdraw(is_it);
        // Outside the lock: a right to answer that is dropped says so.
        drop(gone);
    }

    /// Tells endpoints that they have a name now. One that cannot be reached is gone itself.
    fn tell_promoted(&self, shared: &Arc<Shared>, promoted: &[Address]) {
        let registry = Key { dc: self.id, number: REGISTRY };
        for address in promoted {
            let mut commands = Vec::new();
            let mut exchange = shared.exchange.lock().unwrap();
            let _ = exchange.notify(registry, address, 1, &mut commands);
            drop(exchange);
            shared.run(commands);
        }
    }

    /// Binds a name to an endpoint of this node, and calls back.
    pub(crate) fn bind_with(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        name: &str,
        address: Address,
        then: impl FnOnce(RegistryReply) + Send + 'static,
    ) {
        let request = RegistryRequest::Bind { name: name.into(), address, role: Role::Primary };
        if self.home == shared.config.id {
            return self.request(shared, request, Asker::Callback(Box::new(then)));
        }
        let (client, registry) = match (self.client(shared), self.registry(shared)) {
            (Ok(client), Ok(registry)) => (client, registry),
            (Err(error), _) | (_, Err(error)) => return then(Err(NameError::Registry(error))),
        };
        let body = postcard::to_stdvec(&request).unwrap_or_default();
        client.call_with(Lane::Small, &registry, body, BIND, move |answer| {
            then(match answer {
                Ok(answer) => postcard::from_bytes(&answer)
                    .unwrap_or(Err(NameError::Registry(CallError::Malformed))),
                Err(error) => Err(NameError::Registry(error)),
            });
        });
    }

    /// Takes a name away without waiting.
    pub(crate) fn unbind_later(self: &Arc<Self>, shared: &Arc<Shared>, name: &str, of: Address) {
        let request = RegistryRequest::Unbind { name: name.into(), address: of };
        if self.home == shared.config.id && shared.hub.is_none() {
            self.request(shared, request, Asker::Nobody);
            return;
        }
        let (Some(client), Ok(registry)) = (self.client, self.registry(shared)) else { return };
        let Ok(body) = postcard::to_stdvec(&request) else { return };
        // If it cannot be sent at all the node is gone, or will be: the registry forgets the name then.
        self.borrow(shared, client).call_soon(Lane::Small, registry, body, BIND, |_, _| ());
    }

    pub(crate) fn stale(&self, address: &Address) {
        self.cache.lock().unwrap().stale(address);
    }

    /// An endpoint that had moved is gone.
    pub(crate) fn ended(&self, shared: &Arc<Shared>, address: &Address) {
        let mut authority = self.authority.lock().unwrap();
        authority.gone(address);
        let promoted = authority.take_promoted();
        drop(authority);
        self.tell_promoted(shared, &promoted);
    }

    pub(crate) fn node_gone(&self, shared: &Arc<Shared>, node: NodeId, incarnation: u64) {
        let is_gone = |at: Place| at.node == node && ends_with(at.incarnation, incarnation);
        self.welcomes.senders_gone(is_gone);
        self.withdraw(|asker| matches!(asker, Asker::Elsewhere(to) if to.token().is_some_and(|it| is_gone(it.at))));
        let mut authority = self.authority.lock().unwrap();
        authority.node_gone(node, incarnation);
        let promoted = authority.take_promoted();
        drop(authority);
        self.tell_promoted(shared, &promoted);
        self.cache.lock().unwrap().node_gone(node, incarnation);
    }

    /// Returns when there is something to do next.
    pub(crate) fn tick(&self, now: u64) -> u64 {
        let mut answers = Vec::new();
        let mut authority = self.authority.lock().unwrap();
        authority.tick(now, &mut answers);
        let next = authority.next_deadline().unwrap_or(u64::MAX);
        drop(authority);
        for (asker, reply) in answers {
            asker.answer(&reply);
        }
        next
    }

    pub(crate) fn close(&self, shared: &Arc<Shared>) {
        let mut commands = Vec::new();
        shared.exchange.lock().unwrap().close_dc(self.id, &mut commands);
        shared.run(commands);
        let waiting = self.authority.lock().unwrap().close();
        for asker in waiting {
            asker.answer(&Err(NameError::Registry(CallError::Closed)));
        }
        let mut handlers = shared.handlers.write().unwrap();
        let gone: Vec<Key> = handlers.keys().filter(|key| key.dc == self.id).copied().collect();
        let gone: Vec<_> = gone.iter().filter_map(|key| handlers.remove(key)).collect();
        drop(handlers);
        // What the handlers own may own endpoints, whose end takes the lock again.
        drop(gone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;
    use crate::node::{Node, NodeConfig};

    #[test]
    fn an_answer_for_a_life_that_has_ended_meanwhile_is_not_cached() {
        let node = Node::new(NodeConfig::new(1, [7; 16], 1));
        let dc = node.dc(DcId(42), 1);
        let address = Address { dc: DcId(42), node: NodeId(2), incarnation: 5, number: 9 };
        let cached =
            |name| dc.found(name, Some(address)).map(|_| dc.dc.cache.lock().unwrap().get(name));
        dc.shared.exchange.lock().unwrap().peer_up(address.node, address.incarnation);
        assert_eq!(cached("early").unwrap(), Some(address));
        dc.shared.life_gone(address.node, address.incarnation);
        assert_eq!(cached("late").unwrap(), None);
    }
}
