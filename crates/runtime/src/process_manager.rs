//! The process manager of a container: the pure core of `dvs-pm`, at its home, and its clients.

use crate::send_queue::Poster;
use dvs_dvk::{Address, Endpoint};
use dvs_pm::blocks::{Block, share};
use dvs_pm::core::{Command, Event, Manager};
use dvs_pm::messages::{Answer, Ask, Client, Load, Member, Notice, PROTOCOL, Request};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// How long the manager may take to answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Hears what the manager tells.
pub(crate) type Listener = Arc<dyn Fn(Notice) + Send + Sync>;

/// The manager of one container.
pub(crate) struct ManagerService {
    core: Mutex<Manager>,
    /// Ways to the members; set once all are there.
    members: OnceLock<BTreeMap<u16, Listener>>,
}

impl ManagerService {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(ManagerService { core: Mutex::new(Manager::new()), members: OnceLock::new() })
    }

    /// From now on notices reach the members; what happened before they know from joining, or are
    /// told now.
    pub(crate) fn begin(&self, members: BTreeMap<u16, Listener>) {
        let core = self.core.lock().unwrap_or_else(PoisonError::into_inner);
        let known: Vec<Member> = core.members().collect();
        let leases: Vec<(Block, u16)> = core.blocks().leases().collect();
        for listener in members.values() {
            known.iter().for_each(|member| listener(Notice::Joined(*member)));
            leases.iter().for_each(|(block, node)| listener(Notice::Leased(*block, *node)));
        }
        if self.members.set(members).is_err() {
            log::error!("the members of a container were named twice");
        }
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
                Command::Tell { node, notice } => {
                    let listener = self.members.get().and_then(|members| members.get(&node));
                    if let Some(listener) = listener {
                        listener(notice);
                    }
                }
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

    /// Joins a container of so many nodes; this one's pid block, which is below `pid_limit`.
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
        assert_eq!(heard[3], Notice::Leased(blocks[1], 2));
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
