//! The flags for a service's replicas, placement and updates.

use crate::arguments::choice;
use crate::failure::Failure;
use clap::builder::TypedValueParser;
use dvs_api::service::{FailureAction, Order, Spec};
use dvs_engine::services::deployment::{replicas, set};
use dvs_engine::syntax::Choice;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Replicas")]
pub(crate) struct Deployment {
    /// global runs one replica on each node [default: replicated].
    #[arg(long, value_parser = ["replicated", "global"])]
    mode: Option<String>,
    /// Number of replicas; with MIN:MAX it follows the load, and MIN may be 0 [default: 1].
    #[arg(long, value_name = "N|MIN:MAX", value_parser = checked("replicas"))]
    replicas: Option<String>,
    /// Keep each replica's CPU between these percentages of its reservation, else its limit, else one core
    /// [default: 30:70].
    #[arg(long, value_name = "LOW:HIGH", value_parser = checked("scale-cpu"))]
    scale_cpu: Option<String>,
    /// Keep each replica's open connections between these numbers instead.
    #[arg(long, value_name = "LOW:HIGH", conflicts_with = "scale_cpu", value_parser = checked("scale-connections"))]
    scale_connections: Option<String>,
    /// Remove replicas when the load has been low for this long [default: 1m].
    #[arg(long, value_name = "TIME", value_parser = checked("scale-down-after"))]
    scale_down_after: Option<String>,
    /// CPUs that each replica reserves on its node.
    #[arg(long, value_name = "N", value_parser = checked("reserve-cpu"))]
    reserve_cpu: Option<String>,
    /// Memory that each replica reserves on its node.
    #[arg(long, value_name = "SIZE", value_parser = checked("reserve-memory"))]
    reserve_memory: Option<String>,
    /// Use only nodes with node.labels.NAME==VALUE or node.hostname==NODE; != works too.
    #[arg(long, visible_alias = "constraint-add", value_name = "CONDITION", value_parser = checked("constraint"))]
    constraint: Vec<String>,
    /// Spread replicas evenly over the values of a node label.
    #[arg(long, visible_alias = "placement-pref-add", value_name = "spread=node.labels.NAME", value_parser = checked("placement-pref"))]
    placement_pref: Vec<String>,
    /// Maximum number of replicas on one node [default: 0, no limit].
    #[arg(long, value_name = "N", value_parser = checked("replicas-max-per-node"))]
    replicas_max_per_node: Option<String>,
    /// Replace this many replicas at once; 0 is all [default: 1].
    #[arg(long, value_name = "N", value_parser = checked("update-parallelism"))]
    update_parallelism: Option<String>,
    /// A new replica must stay ready for this long before the update continues [default: 5s].
    #[arg(long, value_name = "TIME", value_parser = checked("update-monitor"))]
    update_monitor: Option<String>,
    /// A further pause between the steps of an update [default: 0s].
    #[arg(long, value_name = "TIME", value_parser = checked("update-delay"))]
    update_delay: Option<String>,
    /// Whether old and new replicas overlap [default: start-first; stop-first with a writable named volume or
    /// --network host].
    #[arg(long, value_name = "ORDER", value_parser = choice::<Order>().map(|it| it.word().to_owned()))]
    update_order: Option<String>,
    /// What happens when a new replica fails during an update [default: rollback].
    #[arg(long, value_name = "ACTION", value_parser = choice::<FailureAction>().map(|it| it.word().to_owned()))]
    update_failure_action: Option<String>,
    /// A replica fails unless it is ready after this long [default: 5m].
    #[arg(long, value_name = "TIME", value_parser = checked("start-timeout"))]
    start_timeout: Option<String>,
    /// Before its stop signal, a replica's connections get this long to finish [default: 30s].
    #[arg(long, value_name = "TIME", value_parser = checked("drain-timeout"))]
    drain_timeout: Option<String>,
}

impl Deployment {
    /// Changes what the flags name, and leaves the rest.
    pub(crate) fn apply(&self, spec: &mut Spec) -> Result<(), Failure> {
        let options = [
            ("mode", self.mode.as_slice()),
            ("replicas", self.replicas.as_slice()),
            ("scale-cpu", self.scale_cpu.as_slice()),
            ("scale-connections", self.scale_connections.as_slice()),
            ("scale-down-after", self.scale_down_after.as_slice()),
            ("reserve-cpu", self.reserve_cpu.as_slice()),
            ("reserve-memory", self.reserve_memory.as_slice()),
            ("constraint", self.constraint.as_slice()),
            ("placement-pref", self.placement_pref.as_slice()),
            ("replicas-max-per-node", self.replicas_max_per_node.as_slice()),
            ("update-parallelism", self.update_parallelism.as_slice()),
            ("update-monitor", self.update_monitor.as_slice()),
            ("update-delay", self.update_delay.as_slice()),
            ("update-order", self.update_order.as_slice()),
            ("update-failure-action", self.update_failure_action.as_slice()),
            ("start-timeout", self.start_timeout.as_slice()),
            ("drain-timeout", self.drain_timeout.as_slice()),
        ];
        for (name, values) in options {
            values.iter().try_for_each(|value| set(spec, name, value)).map_err(Failure::new)?;
        }
        Ok(())
    }
}

/// Accepts the values that the engine accepts for an option.
fn checked(name: &'static str) -> impl Fn(&str) -> Result<String, String> + Clone {
    move |value| set(&mut Spec::default(), name, value).map(|()| value.to_owned())
}

pub(super) fn assignment(text: &str) -> Result<(String, (u32, u32)), String> {
    let (name, count) = text.split_once('=').ok_or("write SERVICE=N or SERVICE=MIN:MAX")?;
    Ok((name.into(), replicas(count)?))
}
