//! What a user wants of a service.

use super::{Labels, MAX_REPLICAS};
use crate::protocol::{Failure, Protocol, Publish};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Leaves room for a replica's slot and id in its container's name.
const MAX_NAME: usize = 48;
/// The reserved label of a global service, since this layout is frozen. It needs [`crate::level::Level::STAGED`].
const GLOBAL: &str = "=global";
const MAX_PORTS: usize = 64;
/// Every host gets all specifications in one message.
const MAX_BYTES: usize = 6 << 10;
const MAX_TIME: Duration = Duration::from_secs(24 * 3600);

/// Everything about a service except its [`super::Template`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The image's name.
    pub image: String,
    /// The labels of its containers.
    pub labels: Labels,
    /// Published on every host. The cluster replaces a host port of 0, or a range, with one port.
    pub ports: Vec<Publish>,
    /// The named networks in which its name resolves.
    pub networks: Vec<String>,
    /// Its other names there.
    pub aliases: Vec<String>,
    /// It writes to a named volume or uses the host's ports, so a replica and its replacement should not overlap.
    pub is_exclusive: bool,
    /// It has a replicated volume, which one container at a time can use.
    pub is_singleton: bool,
    /// How many replicas it has.
    pub scaling: Scaling,
    /// What each replica takes of its host's capacity.
    pub reservation: Resources,
    /// A replica's node meets all of these.
    pub constraints: Vec<Constraint>,
    /// Replicas are spread evenly over the values of these node labels.
    pub spread: Vec<String>,
    /// Most replicas on one node; 0 is no limit.
    pub max_per_node: u32,
    /// How replicas are replaced.
    pub update: UpdatePolicy,
    /// How long a new replica may take to become ready.
    pub start_timeout: Duration,
    /// How long a stopping replica's connections may take to finish.
    pub drain_timeout: Duration,
}

/// CPU and memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub millicpus: u64,
    /// Bytes.
    pub memory: u64,
}

/// The range of replicas, and how the load selects a number in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scaling {
    /// The least number.
    pub min: u32,
    /// The greatest number.
    pub max: u32,
    /// What is measured.
    pub metric: Metric,
    /// The load per replica below which there are too many.
    pub low: u32,
    /// The load per replica above which there are too few.
    pub high: u32,
    /// How long the load must stay low before replicas are removed.
    pub down_after: Duration,
}

/// A field of [`super::Load`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Metric {
    /// Percent of CPU.
    Cpu,
    /// Open connections.
    Connections,
}

/// The pace of an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdatePolicy {
    /// How many replicas are replaced at once; 0 is all.
    pub parallelism: u32,
    /// How long a new replica must stay ready to count as good.
    pub monitor: Duration,
    /// The pause after that.
    pub delay: Duration,
    /// `None` goes by [`Spec::is_exclusive`].
    pub order: Option<Order>,
    /// What happens when a replica of the new version fails.
    pub on_failure: FailureAction,
}

/// Whether a replica and its replacement overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// The replacement is ready before the replica stops, if there is room for both.
    StartFirst,
    /// The replica has ended before the replacement starts.
    StopFirst,
}

/// The reaction to a failure during an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureAction {
    /// Return to the previous version.
    Rollback,
    /// Replace no more replicas.
    Pause,
    /// Keep trying.
    Continue,
}

/// A condition on a node, such as `node.labels.disk==ssd`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraint {
    /// `None` compares the node's name.
    label: Option<String>,
    is_equal: bool,
    value: String,
}

impl Default for Spec {
    fn default() -> Spec {
        let seconds = Duration::from_secs;
        Spec {
            image: String::new(),
            labels: Labels::new(),
            ports: Vec::new(),
            networks: Vec::new(),
            aliases: Vec::new(),
            is_exclusive: false,
            is_singleton: false,
            scaling: Scaling {
                min: 1,
                max: 1,
                metric: Metric::Cpu,
                low: 30,
                high: 70,
                down_after: seconds(60),
            },
            reservation: Resources::default(),
            constraints: Vec::new(),
            spread: Vec::new(),
            max_per_node: 0,
            update: UpdatePolicy {
                parallelism: 1,
                monitor: seconds(5),
                delay: Duration::ZERO,
                order: None,
                on_failure: FailureAction::Rollback,
            },
            start_timeout: seconds(300),
            drain_timeout: seconds(30),
        }
    }
}

impl Spec {
    /// Whether it has one replica on each node that it may use.
    #[must_use]
    pub fn is_global(&self) -> bool {
        self.labels.contains_key(GLOBAL)
    }

    /// Sets that.
    pub fn set_global(&mut self, is_global: bool) {
        self.labels.remove(GLOBAL);
        self.labels.extend(is_global.then(|| (GLOBAL.into(), String::new())));
    }

    /// `global` or `replicated`.
    #[must_use]
    pub fn mode(&self) -> &'static str {
        if self.is_global() { "global" } else { "replicated" }
    }

    /// The labels without the reserved one.
    #[must_use]
    pub fn user_labels(&self) -> Labels {
        self.labels.clone().into_iter().filter(|(name, _)| name != GLOBAL).collect()
    }

    /// Replaces those.
    pub fn set_user_labels(&mut self, labels: impl Iterator<Item = (String, String)>) {
        self.labels.retain(|name, _| name == GLOBAL);
        self.labels.extend(labels);
    }

    /// Whether a replica must have ended before its replacement starts.
    #[must_use]
    pub fn stops_first(&self) -> bool {
        self.is_singleton
            || self.update.order.map_or(self.is_exclusive, |it| it == Order::StopFirst)
    }

    /// Finds the mistakes that do not depend on other services.
    pub fn check(&self, name: &str) -> Result<(), Failure> {
        crate::names::check("service", name)?;
        let Scaling { min, max, low, high, down_after, .. } = self.scaling;
        let times = [
            down_after,
            self.update.monitor,
            self.update.delay,
            self.start_timeout,
            self.drain_timeout,
        ];
        let why = if name.len() > MAX_NAME {
            format!("its name is longer than {MAX_NAME} characters; shorten it")
        } else if min > max || max > MAX_REPLICAS {
            format!("the replicas must be N or MIN:MAX, with MIN <= MAX <= {MAX_REPLICAS}")
        } else if low == 0 || low >= high {
            format!("the water marks {low}:{high} must be LOW:HIGH, with 0 < LOW < HIGH")
        } else if min == 0 && max > 0 && self.ports.is_empty() && self.networks.is_empty() {
            "no connection could start its first replica; add -p or --network, or raise the minimum"
                .into()
        } else if self.is_global() && (self.is_singleton || (min, max) != (1, 1)) {
            "a global service has one replica on each node, so it takes no number of replicas and no replicated volume".into()
        } else if self.is_singleton && max > 1 {
            "a replicated volume has one user at a time; give it one replica".into()
        } else if self.ports.iter().any(|it| it.protocol != Protocol::Tcp) {
            "only TCP is balanced; publish UDP with dvs run, or use --network host".into()
        } else if self.ports.len() > MAX_PORTS {
            format!("it has more than {MAX_PORTS} ports; publish fewer")
        } else if times.iter().any(|it| *it > MAX_TIME) || self.start_timeout.is_zero() {
            "its times must be at most 24h, and its start timeout above 0".into()
        } else if postcard::to_stdvec(self).is_ok_and(|it| it.len() > MAX_BYTES) {
            format!("its labels, names and constraints exceed {} KiB; remove some", MAX_BYTES >> 10)
        } else {
            return Ok(());
        };
        Err(Failure::new(format!("service {name}: {why}")))
    }

    /// The first constraint that a node does not meet.
    #[must_use]
    pub fn violated(&self, node: &str, labels: Option<&Labels>) -> Option<&Constraint> {
        self.constraints.iter().find(|it| {
            let actual = it
                .label
                .as_ref()
                .map_or(Some(node), |label| labels?.get(label).map(String::as_str));
            (actual == Some(&it.value)) != it.is_equal
        })
    }
}

impl std::str::FromStr for Constraint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Constraint, Self::Err> {
        const FORM: &str =
            "write node.labels.NAME==VALUE or node.hostname==NODE, or the same with !=";
        let (key, rest) = text.split_at(text.find(['=', '!']).ok_or(FORM)?);
        let value = rest.strip_prefix("==").or(rest.strip_prefix("!=")).ok_or(FORM)?;
        let label = match key.trim() {
            "node.hostname" | "node.name" => None,
            key => Some(
                key.strip_prefix("node.labels.")
                    .filter(|it| !it.is_empty())
                    .ok_or(FORM)?
                    .to_owned(),
            ),
        };
        Ok(Constraint { label, is_equal: rest.starts_with('='), value: value.trim().into() })
    }
}

impl std::fmt::Display for Constraint {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let key = self.label.as_ref().map_or("hostname".into(), |label| format!("labels.{label}"));
        write!(out, "node.{key}{}{}", if self.is_equal { "==" } else { "!=" }, self.value)
    }
}
