//! Connections and datagrams that wait at the sockets of a migrating process.
//!
//! They stay in place until the commit, and the source then forwards them. TCP and UDP ports move before the freeze, so
//! after an abort the destination returns what has reached it meanwhile. A Unix listener is bound again only after the
//! commit, so all nodes delay their `connect` calls until it is.

use super::connect_delays::MAX_DELAY;
use crate::Personality;
use crate::messages::{Answer, Request, encode};
use crate::supervisor::DEADLINE;
use dvs_checkpoint::Queue;
use dvs_net::lending::Unaccepted;
use dvs_net::member::migration::take_datagrams;
use dvs_sys::inet::SocketInfo;
use dvs_sys::{listener, process, task};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

/// How long the source waits for the destination to queue the connections. The rest follows later.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);

/// Each port by the source's cookie.
type Ports = Vec<(u64, OwnedFd)>;

/// The ports of incoming transfers. They stay open after a failure, until the source has taken them back.
#[derive(Default)]
pub(super) struct AdoptedPorts(Mutex<HashMap<(u16, u64), Adoption>>);

#[derive(Default)]
struct Adoption {
    ports: Ports,
    is_aborted: bool,
}

impl AdoptedPorts {
    pub(super) fn add(&self, transfer: (u16, u64), cookie: u64, socket: OwnedFd) {
        self.0.lock().unwrap().entry(transfer).or_default().ports.push((cookie, socket));
    }

    pub(super) fn take(&self, transfer: (u16, u64)) -> Ports {
        self.0.lock().unwrap().remove(&transfer).unwrap_or_default().ports
    }

    /// The source will not ask for the queues any more.
    pub(super) fn abort(&self, transfer: (u16, u64)) {
        self.0.lock().unwrap().entry(transfer).and_modify(|it| it.is_aborted = true);
    }

    fn awaits_source(&self, transfer: (u16, u64)) -> bool {
        self.0.lock().unwrap().get(&transfer).is_some_and(|it| !it.is_aborted)
    }
}

/// The queues of one leg. Dropping it ends the delay.
pub(super) struct Forwarding<'a> {
    personality: &'a Personality,
    to: u16,
    transfer: u64,
    is_delaying: bool,
    /// The pid and descriptor of each listener, with its connections.
    backlogs: Vec<(u32, i32, Vec<Unaccepted>)>,
}

impl<'a> Forwarding<'a> {
    pub(super) fn new(personality: &'a Personality, to: u16, transfer: u64) -> Self {
        Forwarding { personality, to, transfer, is_delaying: false, backlogs: Vec::new() }
    }

    fn ask(&self, nodes: &[u16], request: &Request) -> bool {
        self.personality
            .ask_each(nodes, request, DEADLINE)
            .iter()
            .all(|(_, answer)| *answer == Ok(Answer::Done(0)))
    }

    /// Whether queues can be forwarded. The first release does not know the requests.
    pub(super) fn is_possible(&self) -> bool {
        self.personality.lending().is_ok()
            && self.ask(&[self.to], &Request::DelayConnects(self.transfer, false))
    }

    fn delay(&mut self, is_active: bool) {
        self.is_delaying = is_active;
        let personality = self.personality;
        personality
            .migrations
            .connect_delays
            .set((personality.config.node, self.transfer), is_active);
        self.ask(&personality.other_nodes(), &Request::DelayConnects(self.transfer, is_active));
    }

    /// Right before the commit.
    pub(super) fn prepare(&mut self, queues: &[Queue]) {
        if queues
            .iter()
            .any(|it| SocketInfo::of(&it.fd).is_ok_and(|info| info.family == libc::AF_UNIX))
        {
            self.delay(true);
        }
    }

    /// Right after the commit: empties and closes the old sockets.
    pub(super) fn take(&mut self, queues: Vec<Queue>) {
        self.personality.migrations.connect_delays.await_admitted(&queues);
        let take =
            |Queue { pid, number, fd }| (pid, number, self.personality.empty_queue(self.to, &fd));
        self.backlogs = queues.into_iter().map(take).collect();
    }

    /// After an abort, once the ports are back: fetches what waits at the destination.
    pub(super) fn fetch_back(&self, listeners: Vec<OwnedFd>) {
        let request = encode(&Request::ReturnQueues(self.transfer)).unwrap_or_default();
        let Ok(Answer::Backlogs(backlogs)) = self.personality.ask(self.to, request, DEADLINE)
        else {
            return;
        };
        let by_cookie = |socket: OwnedFd| Some((SocketInfo::of(&socket).ok()?.cookie, socket));
        let mut sockets: HashMap<u64, OwnedFd> =
            listeners.into_iter().filter_map(by_cookie).collect();
        for (cookie, backlog) in backlogs.into_iter().filter(|it| !it.1.is_empty()) {
            self.personality.restore_backlog(self.to, sockets.remove(&cookie), backlog);
        }
    }

    /// Once the copy runs.
    pub(super) fn deliver(&mut self) {
        for (pid, number, backlog) in std::mem::take(&mut self.backlogs) {
            if !backlog.is_empty()
                && !self.ask(&[self.to], &Request::Enqueue { pid, number, backlog })
            {
                log::warn!("the connections that waited at a listener of process {pid} are lost");
            }
        }
    }
}

impl Drop for Forwarding<'_> {
    fn drop(&mut self) {
        if self.is_delaying {
            self.delay(false);
        }
    }
}

impl Personality {
    /// Forwards a socket's datagrams to a node, or returns a listener's connections, which that node must fetch.
    fn empty_queue(&self, to: u16, socket: &OwnedFd) -> Vec<Unaccepted> {
        if listener::listens(socket) {
            return self.lending().map(|it| it.take_backlog(to, socket)).unwrap_or_default();
        }
        if let Ok(member) = self.member() {
            if let Ok(own) = dvs_sys::inet::local_address(socket)
                && !own.ip().is_loopback()
            {
                member.forward_datagrams(own.port(), to);
            }
            member.repeat_datagrams(to, socket, &take_datagrams(socket));
        }
        Vec::new()
    }

    /// Stops directing clients to the ports of a failed transfer, and returns their sockets.
    fn abandon_ports(&self, transfer: (u16, u64)) -> Ports {
        let ports = self.migrations.adopted_ports.take(transfer);
        if let Ok(member) = self.member() {
            ports.iter().for_each(|(_, socket)| member.abandon_port(socket));
        }
        ports
    }

    /// Waits for the source of a transfer that has ended, and closes the ports if it does not ask for them.
    pub(super) fn expire_ports(&self, transfer: (u16, u64)) {
        let deadline = Instant::now() + MAX_DELAY;
        while self.migrations.adopted_ports.awaits_source(transfer) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        self.abandon_ports(transfer);
    }

    /// Answers [`Request::ReturnQueues`].
    pub(crate) fn return_queues(&self, from: u16, transfer: u64) -> Answer {
        let ports = self.abandon_ports((from, transfer));
        if !ports.is_empty() {
            std::thread::sleep(super::source::PORT_SETTLING);
        }
        Answer::Backlogs(
            ports
                .iter()
                .map(|(cookie, socket)| (*cookie, self.empty_queue(from, socket)))
                .collect(),
        )
    }

    /// Answers [`Request::Enqueue`] with an errno.
    pub(crate) fn enqueue(
        &self,
        from: u16,
        (pid, number): (u32, i32),
        backlog: Vec<Unaccepted>,
    ) -> i32 {
        let find = || {
            task::duplicate_descriptor(
                &process::pidfd_open(self.process_of(pid).ok()?).ok()?,
                number,
            )
            .ok()
        };
        self.restore_backlog(from, find(), backlog)
    }

    fn restore_backlog(&self, from: u16, socket: Option<OwnedFd>, backlog: Vec<Unaccepted>) -> i32 {
        let Ok(lending) = self.lending() else { return libc::ESHUTDOWN };
        let Some(socket) = socket.filter(listener::listens) else {
            lending.refuse_backlog(from, &backlog);
            return libc::ECONNREFUSED;
        };
        let (done, wait) = mpsc::channel::<()>();
        let work = move || {
            lending.restore_backlog(from, &socket, backlog);
            drop(done);
        };
        if std::thread::Builder::new().name("backlog".into()).spawn(work).is_err() {
            return libc::EAGAIN;
        }
        let _ = wait.recv_timeout(QUEUE_TIMEOUT);
        0
    }
}
