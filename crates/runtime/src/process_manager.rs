//! The process manager of a container: the pure core of `dvs-pm`, at its home, and its clients.

use crate::send_queue::Poster;
use dvs_api::sync::lock;
use dvs_dvk::{Address, Endpoint};
use dvs_pm::blocks::{Block, share};
use dvs_pm::core::{Command, Event, Manager};
use dvs_pm::messages::{Answer, Ask, Client, Load, Member, Notice, PROTOCOL, Request};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How long the manager may take to answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Hears what the manager tells.
pub(crate) type Listener = Arc<dyn Fn(Notice) + Send + Sync>;

/// The manager of one container.
pub(crate) struct ManagerService {
    core: Mutex<Manager>,
    /// Locked after `core`.
    audience: Mutex<Audience>,
}

/// Who hears the manager's notices.
#[derive(Default)]
struct Audience {
    listeners: BTreeMap<u16, Listener>,
    /// A node that is joining. The others do not hear of it before they can reach it.
    hidden: Option<u16>,
}

impl Audience {
    fn tell(&self, node: u16, notice: Notice) {
        let subject = match notice {
            Notice::Joined(Member { client: Client { node, .. }, .. })
            | Notice::Leased(_, node)
            | Notice::Load(node, _) => Some(node),
            Notice::Gone(_) | Notice::Left(_) => None,
        };
        let is_hidden = subject.is_some() && subject == self.hidden;
        if let Some(listener) = self.listeners.get(&node).filter(|_| !is_hidden) {
            listener(notice);
        }
    }

    /// Tells a node of the blocks and loads of those members that `is_news` selects.
    fn replay(&self, to: u16, core: &Manager, is_news: impl Fn(u16) -> bool) {
        for member in core.members().filter(|member| is_news(member.client.node)) {
            let node = member.client.node;
            if let Some(block) = core.blocks().of_node(node) {
                self.tell(to, Notice::Leased(block, node));
            }
            self.tell(to, Notice::Joined(member));
        }
    }
}

impl ManagerService {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(ManagerService { core: Mutex::new(Manager::new()), audience: Mutex::default() })
    }

    /// From now on notices reach the members; what happened before they know from joining, or are
    /// told now.
    pub(crate) fn begin(&self, members: BTreeMap<u16, Listener>) {
        let (core, mut audience) = (lock(&self.core), lock(&self.audience));
        for (node, listener) in members {
            audience.listeners.insert(node, listener);
            audience.replay(node, &core, |_| true);
        }
    }

    /// Keeps the notices about a node that is about to join from the others, until [`ManagerService::reveal`].
    pub(crate) fn hide(&self, node: u16) {
        let mut audience = lock(&self.audience);
        audience.listeners.remove(&node);
        audience.hidden = Some(node);
    }

    /// Tells all members of the hidden node, if it has joined.
    pub(crate) fn reveal(&self) {
        let (core, mut audience) = (lock(&self.core), lock(&self.audience));
        let hidden = audience.hidden.take();
        for member in core.members() {
            audience.replay(member.client.node, &core, |node| Some(node) == hidden);
        }
    }

    /// The last load that each member has reported.
    pub(crate) fn loads(&self) -> Vec<(u16, Load)> {
        lock(&self.core).members().map(|member| (member.client.node, member.load)).collect()
    }

    /// The pid block of a member.
    pub(crate) fn block_of(&self, node: u16) -> Option<Block> {
        lock(&self.core).blocks().of_node(node)
    }

    /// Frees the blocks of former members, unless they are in use.
    pub(crate) fn free_blocks(&self, is_in_use: impl Fn(Block) -> bool) {
        let retired: Vec<Block> = lock(&self.core).blocks().retired().collect();
        for block in retired.into_iter().filter(|block| !is_in_use(*block)) {
            self.step(Event::BlockFreed(block));
        }
    }

    /// A node is removed after it was emptied.
    pub(crate) fn node_left(&self, node: u16) {
        self.step(Event::NodeLeft(node));
    }

    /// Answers a request.
    pub(crate) fn ask(&self, request: Request) -> Option<Answer> {
        self.step(Event::Request(request))
    }

    /// A node was given up.
    pub(crate) fn node_lost(&self, node: u16) {
        self.step(Event::NodeLost(node));
    }

    fn step(&self, event: Event) -> Option<Answer> {
        // Held while the commands are carried out, so that notices keep their order.
        let mut core = self.core.lock().unwrap_or_else(PoisonError::into_inner);
        let mut answered = None;
        for command in core.step(event) {
            match command {
                Command::Reply { answer, .. } => answered = Some(answer),
                Command::Tell { node, notice } => lock(&self.audience).tell(node, notice),
            }
        }
        answered
    }
}

/// The way to the manager.
pub(crate) enum Way {
    /// It is here.
    Here(Arc<ManagerService>),
    /// On another node.
    There(Endpoint, Address),
}

/// One node's access to the manager.
pub(crate) struct ManagerClient {
    client: Client,
    /// Number of the last request; held while one is under way, as the manager knows only the last.
    sequence: Mutex<u64>,
    way: Way,
}

impl ManagerClient {
    pub(crate) fn new(node: u16, incarnation: u64, way: Way) -> Self {
        ManagerClient { client: Client { node, incarnation }, sequence: Mutex::new(0), way }
    }

    /// Joins with a share of one in `nodes` of the pids; this one's pid block, which is below `pid_limit`.
    ///
    /// # Errors
    /// A sentence.
    pub(crate) fn join(&self, load: Load, nodes: usize, pid_limit: u32) -> Result<Block, String> {
        match self.ask(Ask::Join { protocol: PROTOCOL, load, pids: share(pid_limit, nodes) })? {
            Answer::Joined { block, .. } if nodes > 1 && block.end() > pid_limit => Err(format!(
                "the host of node {} has only {pid_limit} pids; run there: sysctl kernel.pid_max=4194304",
                self.client.node
            )),
            Answer::Joined { block, .. } => Ok(block),
            Answer::NoBlock(error) => Err(error.to_string()),
            Answer::Refused(refusal) => Err(refusal.to_string()),
            other => Err(format!("the process manager answered {other:?} to a join")),
        }
    }

    /// Tells the load.
    pub(crate) fn report(&self, load: Load) {
        if let Err(error) = self.ask(Ask::Report(load)) {
            log::debug!("reporting the load: {error}");
        }
    }

    fn ask(&self, body: Ask) -> Result<Answer, String> {
        let mut sequence = self.sequence.lock().unwrap_or_else(PoisonError::into_inner);
        *sequence += 1;
        let request = Request { client: self.client, sequence: *sequence, body };
        match &self.way {
            Way::Here(service) => {
                service.ask(request).ok_or_else(|| "the process manager gave no answer".into())
            }
            Way::There(endpoint, address) => {
                let answer = endpoint
                    .call(address, crate::messages::encode(&request), PATIENCE)
                    .map_err(|error| format!("the process manager: {error}"))?;
                crate::messages::decode(&answer)
            }
        }
    }
}

/// A member elsewhere hears by messages.
pub(crate) fn remote_listener(poster: Arc<Poster>, to: Address) -> Listener {
    Arc::new(move |notice| {
        if let Err(error) = poster.post(&to, crate::messages::encode(&notice)) {
            log::debug!("telling {to} of {notice:?}: {error}");
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_hear_of_each_other_and_of_losses() {
        let service = ManagerService::new();
        let client = |node| ManagerClient::new(node, 1, Way::Here(Arc::clone(&service)));
        let (first, second) = (client(1), client(2));
        let blocks = [&first, &second].map(|it| it.join(Load::default(), 2, 32_768).unwrap());
        assert_ne!(blocks[0], blocks[1]);
        let heard: Arc<Mutex<Vec<Notice>>> = Arc::default();
        let log = Arc::clone(&heard);
        let listener: Listener = Arc::new(move |notice| log.lock().unwrap().push(notice));
        let deaf: Listener = Arc::new(|_| {});
        service.begin(BTreeMap::from([(1, listener), (2, deaf)]));
        assert_eq!(heard.lock().unwrap().len(), 4, "two members, two blocks");
        let load = Load { runnable: 3, millicpus: 1000, rivals: 2, kernel: 7 };
        second.report(load);
        service.node_lost(2);
        let heard = heard.lock().unwrap();
        assert_eq!(heard[2], Notice::Leased(blocks[1], 2));
        assert_eq!(heard[4], Notice::Load(2, load));
        assert_eq!(heard[5], Notice::Gone(Client { node: 2, incarnation: 1 }));
        assert!(second.join(load, 2, 32_768).is_err(), "a lost node gets nothing");
    }

    #[test]
    fn a_host_with_too_few_pids_is_told_how_to_get_more() {
        let service = ManagerService::new();
        let client = |node| ManagerClient::new(node, 1, Way::Here(Arc::clone(&service)));
        client(1).join(Load::default(), 2, 4_194_304).unwrap();
        assert!(client(2).join(Load::default(), 2, 32_768).unwrap_err().contains("kernel.pid_max"));
    }
}
