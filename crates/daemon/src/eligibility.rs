//! Exchanges standings with linked nodes, chooses the nodes of a new container, and drains nodes.

use crate::state::Host;
use dvs_api::level::Level;
use dvs_api::protocol::{ContainerOptions, Failure};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_cluster::eligibility::Standing;
use dvs_cluster::messages::{Answer, Call};
use dvs_runtime::context::Eligible;
use dvs_sys::clock;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a node may take to return a greeting.
const PATIENCE: Duration = Duration::from_secs(10);

impl Host {
    /// Numbers of the linked nodes, ascending.
    pub(crate) fn linked(&self) -> Vec<u16> {
        let mut linked: Vec<u16> = self.dvk().peers().into_iter().map(|(node, _)| node.0).collect();
        linked.sort_unstable();
        linked
    }

    fn life_of(&self, node: u16) -> Option<u64> {
        self.dvk().peers().into_iter().find(|(peer, _)| peer.0 == node).map(|(_, life)| life)
    }

    /// The instruction sets of this node and of the linked ones that report them.
    pub(crate) fn cpu_features(&self) -> Vec<(u16, Vec<String>)> {
        let others = self
            .linked()
            .into_iter()
            .filter_map(|node| Some((node, self.standings.reported(node)?.1)));
        let all = [(self.node(), self.standings.own())].into_iter().chain(others);
        all.map(|(node, it)| (node, it.cpu_features))
            .filter(|(_, features)| !features.is_empty())
            .collect()
    }

    fn standing_of(&self, node: u16) -> Option<Standing> {
        let (life, standing) = self.standings.reported(node)?;
        (self.life_of(node) == Some(life)).then_some(standing)
    }

    /// Whether a node last reported that it takes no new work.
    pub(crate) fn is_drained(&self, node: u16) -> bool {
        if node == self.node() {
            return self.standings.own().drained;
        }
        self.standings.reported(node).is_some_and(|(_, standing)| standing.drained)
    }

    /// The highest level that a node has reported, in any incarnation.
    pub(crate) fn reported_level(&self, node: u16) -> Option<Level> {
        self.standings.reported(node).map(|(_, standing)| standing.level)
    }

    /// The level for a new container: the highest that all linked nodes support, so that it can grow to any of them.
    pub(crate) fn common_level(&self) -> Level {
        let others = self.linked().into_iter().filter_map(|node| self.reported_level(node));
        others.fold(Level::supported(), Level::min)
    }

    /// A node has said how it stands.
    pub(crate) fn heard_standing(&self, node: u16, standing: Standing) {
        let Some(life) = self.life_of(node) else { return };
        self.standings.record(node, life, standing);
    }

    /// Exchanges names, clocks and standings with linked nodes; returns those that failed.
    pub(crate) fn greet_all(&self, nodes: &[u16]) -> BTreeMap<u16, Failure> {
        let hello = || Call::Hello {
            name: self.config().name.clone(),
            address: self.membership().map(|member| member.address()),
            standing: self.standings.own(),
        };
        let asked = clock::real();
        let mut failed = BTreeMap::new();
        for (node, answer) in self.ask_all(nodes, PATIENCE, hello).wait() {
            match answer {
                Ok(Answer::Hello { clock, standing }) => {
                    self.clocks.heard(node, clock, asked, clock::real());
                    self.heard_standing(node, standing);
                }
                other => {
                    failed.insert(node, self.failure(node, &other));
                }
            }
        }
        failed
    }

    /// This node and as many others as asked for; none asked for: all that take part.
    pub(crate) fn members(
        &self,
        options: &ContainerOptions,
    ) -> Result<Vec<(u16, String)>, Failure> {
        if let Some(duty) = self.duty() {
            return Ok(duty.members());
        }
        let Settings { max_nodes, on, .. } = Settings::of(options)?;
        if max_nodes.is_some() && self.config().session.is_some() {
            return Err(Failure::new(
                "--nodes MIN:MAX needs persistent nodes; start them first: dvs node start --count MAX",
            ));
        }
        if options.nodes == Some(1) && on.is_empty() {
            return Ok(vec![(self.node(), self.name_of(self.node()))]);
        }
        let Eligible { mut nodes, advice } = self.eligible(&on)?;
        let available = nodes.len();
        let may_shrink = options
            .name
            .as_ref()
            .and_then(|name| self.detached().get(name))
            .is_some_and(|it| it.may_shrink());
        let wanted = options
            .nodes
            .map(usize::from)
            .filter(|count| !may_shrink || *count <= available)
            .unwrap_or(available);
        if wanted == 0 || wanted > available {
            return Err(Failure::new(format!(
                "{wanted} nodes were requested and {available} are available; {advice}"
            )));
        }
        nodes.truncate(wanted);
        Ok(nodes)
    }

    /// This node and the others that take work, among those named in `on` unless that is empty.
    pub(crate) fn eligible(&self, on: &[String]) -> Result<Eligible, Failure> {
        self.eligible_at(on, Level::BASE)
    }

    /// The same for a container that needs a level.
    pub(crate) fn eligible_at(&self, on: &[String], level: Level) -> Result<Eligible, Failure> {
        let allows = |name: &String| on.is_empty() || on.contains(name);
        if let Some(name) = on.iter().find(|name| !self.knows_name(name)) {
            return Err(Failure::new(format!("--on: no node is called {name}; see: dvs node ls")));
        }
        let home = &self.config().name;
        if !allows(home) {
            return Err(Failure::new(format!(
                "--on must include node {home}, the container's home; for another home, run it on that node's host"
            )));
        }
        let mut linked = self.linked();
        linked.retain(|node| allows(&self.name_of(*node)) && !self.is_declared_lost(*node));
        let mut unknown = linked.clone();
        unknown.retain(|node| self.standing_of(*node).is_none());
        self.greet_all(&unknown);
        let own = self.standings.own();
        let mut members = vec![(self.node(), self.name_of(self.node()))];
        let more = if on.is_empty() { "start more: dvs node start" } else { "name more with --on" };
        let catalog = self.replication.catalog();
        let is_missing = |(node, name): &(&u16, &String)| {
            **node != self.node() && !linked.contains(node) && allows(name)
        };
        let missing = catalog.hosts.iter().find(is_missing).map(|(_, name)| {
            format!(
                "{name} is not reachable; start it, or lower --nodes with dvs run or dvs update"
            )
        });
        let mut fix = self.downgrade_warning().or(missing).unwrap_or_else(|| more.to_owned());
        let mut outdated = Vec::new();
        for node in linked {
            let name = self.name_of(node);
            match self.standing_of(node) {
                None => fix = format!("{name} does not answer; see: dvs node ls"),
                Some(it) if !it.is_compatible(&own) => fix = incompatible(&name),
                Some(it) if it.level < level => outdated.push(name),
                Some(it) if it.drained => {
                    fix = format!("{name} is drained: dvs node resume {name}");
                }
                Some(_) => members.push((node, name)),
            }
        }
        if !outdated.is_empty() {
            fix = level.refusal("the container", &outdated);
        }
        Ok(Eligible { nodes: members, advice: fix })
    }

    /// A sentence about a linked node with which no container can be shared, or that is below the cluster's level.
    pub(crate) fn version_warning(&self) -> Option<String> {
        let own = self.standings.own();
        let differs =
            |node: &u16| self.standing_of(*node).is_some_and(|it| !it.is_compatible(&own));
        let incompatible =
            self.linked().into_iter().find(differs).map(|node| incompatible(&self.name_of(node)));
        incompatible.or_else(|| self.downgrade_warning())
    }

    fn downgrade_warning(&self) -> Option<String> {
        let coordinator = lock(&self.coordinator).clone();
        coordinator?.downgrade_warning()
    }

    /// Drains this node or a linked one, or ends that; when it returns, all that answer know it.
    pub(crate) fn drain(
        self: &std::sync::Arc<Self>,
        node: u16,
        drained: bool,
    ) -> Result<(), Failure> {
        if node != self.node() {
            return crate::peers::ask(self, node, || Call::Drain { drained }).map(drop);
        }
        self.standings.set_drained(self.config(), drained)?;
        self.services.report_now();
        // The link of a lost node lasts longer than the caller waits.
        let (lost, live): (Vec<u16>, Vec<u16>) =
            self.linked().into_iter().partition(|it| self.is_declared_lost(*it));
        if !lost.is_empty() {
            self.in_background("greeting", move |host| drop(host.greet_all(&lost)));
        }
        self.greet_all(&live).values().for_each(|failure| log::warn!("{failure}"));
        Ok(())
    }
}

fn incompatible(name: &str) -> String {
    format!(
        "{name} runs another version of dvs and shares no container with this node until both run the same; upgrade the older one: dvs node add HOST"
    )
}
