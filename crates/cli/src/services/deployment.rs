//! The flags for a service's replicas, placement and updates. Compose's `deploy` is translated to them too.

use crate::arguments::{quantities, times};
use crate::failure::Failure;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use dvs_api::service::{Constraint, FailureAction, MAX_REPLICAS, Metric, Order, Spec};
use std::time::Duration;

pub(super) const ORDERS: [(&str, Order); 2] =
    [("start-first", Order::StartFirst), ("stop-first", Order::StopFirst)];
pub(super) const FAILURE_ACTIONS: [(&str, FailureAction); 3] = [
    ("rollback", FailureAction::Rollback),
    ("pause", FailureAction::Pause),
    ("continue", FailureAction::Continue),
];

#[derive(Debug, clap::Parser)]
#[command(next_help_heading = "Replicas")]
pub(crate) struct Deployment {
    /// How many; with MIN:MAX the number follows the load, and MIN may be 0 [default: 1].
    #[arg(long, value_name = "N|MIN:MAX", value_parser = replicas)]
    replicas: Option<(u32, u32)>,
    /// Keep each replica's CPU between these percentages of its reservation, else its limit, else one core
    /// [default: 30:70].
    #[arg(long, value_name = "LOW:HIGH", value_parser = water_marks)]
    scale_cpu: Option<(u32, u32)>,
    /// Keep each replica's open connections between these numbers instead.
    #[arg(long, value_name = "LOW:HIGH", value_parser = water_marks, conflicts_with = "scale_cpu")]
    scale_connections: Option<(u32, u32)>,
    /// Remove replicas when the load has been low for this long [default: 1m].
    #[arg(long, value_name = "TIME", value_parser = time)]
    scale_down_after: Option<Duration>,
    /// CPUs that each replica reserves on its node.
    #[arg(long, value_name = "N", value_parser = cpus)]
    reserve_cpu: Option<u64>,
    /// Memory that each replica reserves on its node.
    #[arg(long, value_name = "SIZE", value_parser = memory)]
    reserve_memory: Option<u64>,
    /// Use only nodes with node.labels.NAME==VALUE or node.hostname==NODE; != works too.
    #[arg(long, visible_alias = "constraint-add", value_name = "CONDITION")]
    constraint: Vec<Constraint>,
    /// Spread replicas evenly over the values of a node label.
    #[arg(long, visible_alias = "placement-pref-add", value_name = "spread=node.labels.NAME", value_parser = spread)]
    placement_pref: Vec<String>,
    /// Most replicas on one node [default: 0, no limit].
    #[arg(long, value_name = "N")]
    replicas_max_per_node: Option<u32>,
    /// Replace this many replicas at once; 0 is all [default: 1].
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u32>,
    /// A new replica must stay ready for this long before the update goes on [default: 5s].
    #[arg(long, value_name = "TIME", value_parser = time)]
    update_monitor: Option<Duration>,
    /// A further pause between the steps of an update [default: 0s].
    #[arg(long, value_name = "TIME", value_parser = time)]
    update_delay: Option<Duration>,
    /// Whether old and new replicas overlap [default: start-first; stop-first with a writable named volume or
    /// --network host].
    #[arg(long, value_name = "ORDER", value_parser = one_of(&ORDERS))]
    update_order: Option<Order>,
    /// What happens when a new replica fails during an update [default: rollback].
    #[arg(long, value_name = "ACTION", value_parser = one_of(&FAILURE_ACTIONS))]
    update_failure_action: Option<FailureAction>,
    /// A replica fails unless it is ready after this long [default: 5m].
    #[arg(long, value_name = "TIME", value_parser = time)]
    start_timeout: Option<Duration>,
    /// Before its stop signal, a replica's connections get this long to finish [default: 30s].
    #[arg(long, value_name = "TIME", value_parser = time)]
    drain_timeout: Option<Duration>,
}

impl Deployment {
    /// Parses flags. The error is the bare cause, for a caller that knows where they were written.
    pub(crate) fn of(words: &[String]) -> Result<Deployment, String> {
        clap::Parser::try_parse_from([&String::new()].into_iter().chain(words)).map_err(|error| {
            let choices = || {
                error
                    .get(clap::error::ContextKind::ValidValue)
                    .map(|it| format!("write one of {it}"))
            };
            std::error::Error::source(&error)
                .map(ToString::to_string)
                .or_else(choices)
                .unwrap_or_else(|| error.kind().to_string())
        })
    }

    /// Changes what the flags name, and leaves the rest.
    pub(crate) fn apply(self, spec: &mut Spec) {
        fn set<T>(field: &mut T, value: Option<T>) {
            value.into_iter().for_each(|value| *field = value);
        }
        let Spec { scaling, update, reservation, .. } = spec;
        (scaling.min, scaling.max) = self.replicas.unwrap_or((scaling.min, scaling.max));
        for (metric, marks) in
            [(Metric::Cpu, self.scale_cpu), (Metric::Connections, self.scale_connections)]
        {
            marks.inspect(|&(low, high)| {
                (scaling.metric, scaling.low, scaling.high) = (metric, low, high);
            });
        }
        set(&mut scaling.down_after, self.scale_down_after);
        set(&mut reservation.millicpus, self.reserve_cpu);
        set(&mut reservation.memory, self.reserve_memory);
        set(&mut update.parallelism, self.update_parallelism);
        set(&mut update.monitor, self.update_monitor);
        set(&mut update.delay, self.update_delay);
        set(&mut update.order, self.update_order.map(Some));
        set(&mut update.on_failure, self.update_failure_action);
        set(&mut spec.max_per_node, self.replicas_max_per_node);
        set(&mut spec.start_timeout, self.start_timeout);
        set(&mut spec.drain_timeout, self.drain_timeout);
        spec.constraints.retain(|it| !self.constraint.contains(it));
        spec.constraints.extend(self.constraint);
        spec.spread.retain(|it| !self.placement_pref.contains(it));
        spec.spread.extend(self.placement_pref);
    }
}

fn pair(text: &str) -> Option<(u32, u32)> {
    let (first, second) = text.split_once(':').unwrap_or((text, text));
    Some((first.parse().ok()?, second.parse().ok()?))
}

fn replicas(text: &str) -> Result<(u32, u32), String> {
    pair(text)
        .filter(|(min, max)| min <= max && *max <= MAX_REPLICAS)
        .ok_or_else(|| format!("write N or MIN:MAX, with 0 <= MIN <= MAX <= {MAX_REPLICAS}"))
}

fn water_marks(text: &str) -> Result<(u32, u32), &'static str> {
    pair(text)
        .filter(|(low, high)| (1..*high).contains(low))
        .ok_or("write LOW:HIGH, with 0 < LOW < HIGH")
}

pub(super) fn assignment(text: &str) -> Result<(String, (u32, u32)), String> {
    let (name, count) = text.split_once('=').ok_or("write SERVICE=N or SERVICE=MIN:MAX")?;
    Ok((name.into(), replicas(count)?))
}

pub(super) fn spread(text: &str) -> Result<String, &'static str> {
    text.strip_prefix("spread=node.labels.")
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
        .ok_or("write spread=node.labels.NAME")
}

fn time(text: &str) -> Result<Duration, Failure> {
    times::duration("the time", text)
}

fn cpus(text: &str) -> Result<u64, &'static str> {
    let cpus = text.parse::<f64>().ok().filter(|it| (0.0..=1e6).contains(it));
    cpus.map(|it| (it * 1000.0).round() as u64).ok_or("write a number of CPUs, such as 0.5 or 2")
}

fn memory(text: &str) -> Result<u64, &'static str> {
    (text == "0").then_some(0).or(quantities::size(text)).ok_or("write a size, such as 512m or 2g")
}

fn one_of<T: Copy + Send + Sync>(table: &'static [(&str, T)]) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(table.iter().map(|it| it.0))
        .try_map(|word| table.iter().find(|it| it.0 == word).map(|it| it.1).ok_or("unknown"))
}
