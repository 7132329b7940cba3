//! The shims of one daemon: the spare one, those that serve, and what they report.

use super::channel::{Pending, Reply};
use super::child::Child;
use super::messages::{Assignment, First, Order, Report, Role};
use super::peers::tell_lost;
use super::remote::Remote;
use super::traffic::Traffic;
use super::{growth, spawn};
use crate::state::{Host, Served, can_grow};
use dvs_api::protocol::{EndedHow, Failure, LinkInfo};
use dvs_api::sync::lock;
use dvs_runtime::context::NodeContext;
use dvs_runtime::prewarm::Guess;
use dvs_store::config::DaemonConfig;
use dvs_store::folders::{Folders, MAX_SHIMS};
use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// How long dismissed shims may take to exit before they are killed.
const EXIT_PATIENCE: Duration = Duration::from_secs(15);

/// See the module.
#[derive(Default)]
pub(crate) struct Pool {
    state: Mutex<State>,
    /// A shim is gone.
    gone: Condvar,
    /// Held from reading the node's trust until a shim was sent it: the last that a shim hears is the newest.
    pub(super) trusting: Mutex<()>,
    /// Set when the shims of earlier daemons are known.
    pub(super) adopted: OnceLock<()>,
}

#[derive(Default)]
struct State {
    /// Folders of the shims that earlier daemons have left, until they are taken over.
    left: Vec<PathBuf>,
    all: Vec<Arc<Child>>,
    /// The one that was used last comes last.
    spare: Vec<Arc<Child>>,
    serving: BTreeMap<u64, Arc<Remote>>,
    guess: Guess,
    traffic: Traffic,
    ending: bool,
}

impl Pool {
    /// That of a daemon which stays, and has started no shim yet.
    pub(crate) fn new(config: &DaemonConfig) -> Pool {
        let left = Folders::of_node(config).live_shims(&config.name);
        Pool { state: Mutex::new(State { left, ..State::default() }), ..Pool::default() }
    }

    /// Takes over the shims of earlier daemons; `claim` is to go on with those of detached containers.
    pub(crate) fn adopt(&self, host: &Arc<Host>, claim: impl FnOnce()) {
        let left = std::mem::take(&mut lock(&self.state).left);
        let mut found = Vec::new();
        for (child, greeting, kept) in left.iter().filter_map(|folder| Child::find(folder)) {
            let remote = Remote::new(host, Arc::new(child), greeting.assignment);
            remote.inherit(&greeting.streams, kept);
            greeting.outcome.into_iter().for_each(|outcome| remote.set_outcome(outcome));
            self.enter(host, &remote);
            found.push(remote);
        }
        self.adopted.get_or_init(|| ());
        self.spread_trust(host);
        claim();
        // Only now: their questions about neighbours wait until all are known.
        for remote in found {
            if remote.is_unclaimed() {
                remote.child.dismiss();
            }
            self.listen(host, &remote.child);
        }
        host.dvk().peers().iter().for_each(|(node, _)| self.compare(host, node.0));
        self.refill(host);
    }

    /// Starts a spare shim if there is none.
    fn refill(&self, host: &Arc<Host>) {
        if host.config().session.is_none() && lock(&self.state).spare.is_empty() {
            match self.start(host) {
                Ok(child) => lock(&self.state).spare.insert(0, child),
                Err(failure) => log::warn!("{failure}"),
            }
        }
    }

    fn start(&self, host: &Arc<Host>) -> Result<Arc<Child>, Failure> {
        let guess = match &*lock(&self.state) {
            _ if host.is_stopping() => return Err(host.is_ending().into()),
            state if state.all.len() < MAX_SHIMS => state.guess.clone(),
            _ => {
                return Err(Failure::new(format!(
                    "node {} serves {MAX_SHIMS} containers, which is the limit; remove some: dvs rm -f CONTAINER",
                    host.config().name
                )));
            }
        };
        let child = Arc::new(Child::start(host.config(), guess)?);
        self.listen(host, &child);
        Ok(child)
    }

    /// Gives a container to a shim; see [`Order::Serve`].
    pub(super) fn assign(
        &self,
        host: &Arc<Host>,
        assignment: &Assignment,
        first: Option<First>,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(Arc<Remote>, Pending), Failure> {
        let grows = first.as_ref().is_some_and(|first| can_grow(&first.options));
        let membership = host.membership().filter(|_| grows || assignment.members.len() > 1);
        let _trusting = membership.map(|_| lock(&self.trusting));
        let order =
            Order::Serve(Box::new((assignment.clone(), membership.map(|it| it.trust()), first)));
        loop {
            let spare = lock(&self.state).spare.pop();
            let was_spare = spare.is_some();
            let child = spare.map_or_else(|| self.start(host), Ok)?;
            // So that the death of a spare shim is not taken for the container's end.
            let _turn = lock(&child.turn);
            let remote = Remote::new(host, Arc::clone(&child), assignment.clone());
            self.enter(host, &remote);
            match child.line.call(&order, descriptors) {
                Ok(pending) => return Ok((remote, pending)),
                Err(error) => {
                    lock(&self.state).serving.remove(&remote.id());
                    remote.withdraw();
                    child.dismiss();
                    if !was_spare {
                        let node = &host.config().name;
                        return Err(Failure::new(format!(
                            "node {node}: a new shim takes no container: {error}"
                        )));
                    }
                }
            }
        }
    }

    fn enter(&self, host: &Host, remote: &Arc<Remote>) {
        lock(&self.state).serving.insert(remote.id(), Arc::clone(remote));
        if remote.role() == Role::Followed {
            host.enter(&remote.name(), Served::Shim(Arc::clone(remote)));
        }
    }

    /// Hears a shim on a thread of its own, until it is gone.
    fn listen(&self, host: &Arc<Host>, child: &Arc<Child>) {
        let mut state = lock(&self.state);
        state.all.push(Arc::clone(child));
        if state.ending {
            child.dismiss();
        }
        drop(state);
        let (own, heard) = (Arc::clone(host), Arc::clone(child));
        let listens = spawn("shim", move || {
            while let Ok((report, descriptors, reply)) = heard.line.receive() {
                own.shims().heard(&own, &heard, (report, descriptors), reply);
            }
            own.shims().bury(&own, &heard);
        });
        if !listens {
            self.bury(host, child);
        }
    }

    fn heard(
        &self,
        host: &Arc<Host>,
        child: &Arc<Child>,
        (report, descriptors): (Report, Vec<std::os::fd::OwnedFd>),
        reply: Reply,
    ) {
        let remote = self.served_by(child);
        let neighbours = |of| remote.as_ref().filter(|it| it.id() == of)?.neighbours();
        match report {
            Report::Ended { outcome, spare } => {
                remote.inspect(|remote| self.ended(host, remote, outcome, false));
                if spare {
                    lock(&self.state).spare.push(Arc::clone(child));
                }
                reply.send(&(), None);
            }
            Report::Retired(guess) => {
                lock(&self.state).guess = guess;
                self.refill(host);
            }
            Report::Idle => {
                let spare = &mut lock(&self.state).spare;
                let place = spare.iter().position(|other| Arc::ptr_eq(other, child));
                if let Some(place) = place.filter(|_| spare.len() > 1) {
                    spare.remove(place).dismiss();
                }
            }
            Report::OomKill => {
                remote.inspect(|remote| host.report_oom_kill(&remote.name()));
                reply.send(&(), None);
            }
            Report::Event { action, attributes } => {
                if let Some(remote) = remote {
                    remote.forget_facts();
                    host.record_event(&action, &remote.name(), attributes);
                }
                reply.send(&(), None);
            }
            Report::Growth(request) => {
                let (host, Some(remote)) = (Arc::clone(host), remote) else { return };
                spawn("growth", move || growth::answer(&host, &remote, request, reply));
            }
            Report::Parking(request) => {
                let daemon = Arc::clone(host.neighbourhood());
                spawn("parking", move || {
                    super::parking::answer(&*daemon, &request, descriptors, reply);
                });
            }
            Report::IsLost(node) => reply.send(&host.is_declared_lost(node), None),
            Report::Traffic(links) => {
                remote.inspect(|remote| lock(&self.state).traffic.told(remote.id(), links));
            }
            Report::FindNeighbour { of, name } => {
                let all = neighbours(of);
                spawn("neighbour", move || reply.send(&all.and_then(|all| all.find(&name)), None));
            }
            Report::ConnectNeighbour { of, dial } => {
                let all =
                    neighbours(of).ok_or(std::io::Error::from_raw_os_error(libc::EHOSTUNREACH));
                spawn("neighbour", move || {
                    reply.connection(&all.and_then(|all| all.connect(dial)));
                });
            }
        }
    }

    /// A shim has exited, or died.
    fn bury(&self, host: &Host, child: &Arc<Child>) {
        lock(&self.state).spare.retain(|other| !Arc::ptr_eq(other, child));
        child.reap();
        if child.folder.exists() {
            Folders::of_node(host.config()).clean_stale();
        }
        if let Some(remote) = self.served_by(child) {
            let node = &host.config().name;
            let why = if host.replication.is_used_by(remote.id())
                && host.lease() < dvs_replica::fence::MIN_LEASE
            {
                host.events().tell("fence", &remote.name(), Vec::new());
                format!(
                    "it was fenced, because node {node} lost contact with the cluster's majority"
                )
            } else {
                format!("its shim on node {node} ended unexpectedly")
            };
            log::info!("container {}: its shim is gone", remote.name());
            self.ended(host, &remote, Some(EndedHow::Lost(why)), true);
        }
        lock(&self.state).all.retain(|other| !Arc::ptr_eq(other, child));
        self.gone.notify_all();
    }

    /// A container has ended here; `died`: because its shim has.
    fn ended(&self, host: &Host, remote: &Arc<Remote>, outcome: Option<EndedHow>, died: bool) {
        let mut state = lock(&self.state);
        state.serving.remove(&remote.id());
        state.traffic.ended(remote.id());
        drop(state);
        remote.withdraw();
        if died || (outcome.is_none() && remote.role() != Role::Part) {
            tell_lost(host, remote.id(), &remote.nodes());
        }
        remote.set_outcome(outcome.unwrap_or_else(|| EndedHow::Lost("it did not start".into())));
        if remote.role() == Role::Followed {
            host.release(remote.id());
        }
    }

    fn served_by(&self, child: &Arc<Child>) -> Option<Arc<Remote>> {
        let _turn = lock(&child.turn);
        lock(&self.state).serving.values().find(|it| Arc::ptr_eq(&it.child, child)).cloned()
    }

    /// The container of a number.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<Remote>> {
        lock(&self.state).serving.get(&id).cloned()
    }

    /// Containers whose home is another node.
    pub(crate) fn parts(&self) -> Vec<Arc<Remote>> {
        lock(&self.state).serving.values().filter(|it| it.role() == Role::Part).cloned().collect()
    }

    /// Containers that have other nodes or may get them.
    pub(super) fn linked(&self) -> Vec<Arc<Remote>> {
        lock(&self.state).serving.values().cloned().collect()
    }

    /// Adds what the shims' links carry to the daemon's own.
    pub(crate) fn with_traffic(&self, mut links: Vec<LinkInfo>) -> Vec<LinkInfo> {
        let mut state = lock(&self.state);
        links.iter_mut().for_each(|link| state.traffic.add_to(link));
        links
    }

    /// Ends all shims with their containers, and waits for it.
    pub(crate) fn end(&self) {
        let mut state = lock(&self.state);
        state.ending = true;
        let all = state.all.clone();
        drop(state);
        all.iter().for_each(|child| child.dismiss());
        let wait = || {
            let waited = self
                .gone
                .wait_timeout_while(lock(&self.state), EXIT_PATIENCE, |it| !it.all.is_empty());
            waited.unwrap_or_else(PoisonError::into_inner).0.all.clone()
        };
        wait().iter().for_each(|child| child.kill());
        wait();
    }
}
