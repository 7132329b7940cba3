//! Translates `deploy` to the options of a service.

use super::{Failure, Field};
use dvs_engine::services::deployment;

/// The option for each key.
const OPTIONS: [(&str, &str); 17] = [
    ("mode", "mode"),
    ("replicas", "replicas"),
    ("resources.reservations.cpus", "reserve-cpu"),
    ("resources.reservations.memory", "reserve-memory"),
    ("placement.constraints", "constraint"),
    ("placement.preferences.spread", "placement-pref"),
    ("placement.max_replicas_per_node", "replicas-max-per-node"),
    ("update_config.parallelism", "update-parallelism"),
    ("update_config.delay", "update-delay"),
    ("update_config.monitor", "update-monitor"),
    ("update_config.order", "update-order"),
    ("update_config.failure_action", "update-failure-action"),
    ("autoscale.cpu", "scale-cpu"),
    ("autoscale.connections", "scale-connections"),
    ("autoscale.down_after", "scale-down-after"),
    ("start_timeout", "start-timeout"),
    ("drain_timeout", "drain-timeout"),
];
/// The keys whose value is a list.
const LISTS: [&str; 2] = ["placement.constraints", "placement.preferences"];
/// Swarm's constraints on what DVS nodes do not differ in.
const FOREIGN: [&str; 4] = ["node.role", "node.id", "node.platform.", "engine.labels."];

/// Adds the options for the mapping at `prefix`, which is empty or ends with a dot.
pub(super) fn translate(
    mapping: &Field<'_>,
    prefix: &str,
    options: &mut Vec<(&'static str, String)>,
    warnings: &mut Vec<String>,
) -> Result<(), Failure> {
    for (key, option) in mapping.options()? {
        let (path, below) = (format!("{prefix}{key}"), format!("{prefix}{key}."));
        for field in if LISTS.contains(&&*path) { option.items()? } else { vec![option] } {
            let is_foreign = path == "mode" && field.value != "global"
                || field.text().is_ok_and(|text| FOREIGN.iter().any(|it| text.starts_with(it)));
            match OPTIONS.iter().find(|it| it.0 == path && !is_foreign) {
                Some(&(_, name)) => {
                    let text = field.text()?;
                    let value = if name == "placement-pref" {
                        format!("spread={text}")
                    } else {
                        text.clone()
                    };
                    deployment::set(&mut Default::default(), name, &value)
                        .map_err(|why| field.error(format!("'{text:.80}' is not valid: {why}")))?;
                    options.push((name, value));
                }
                None if OPTIONS.iter().any(|it| it.0.starts_with(&below)) => {
                    translate(&field, &below, options, warnings)?;
                }
                None if ["resources.limits", "restart_policy"].contains(&&*path) => {}
                None if path == "mode" && field.value == "replicated"
                    || path == "endpoint_mode" && field.value == "vip" => {}
                None => warnings.push(field.error("not supported yet; it has no effect").message),
            }
        }
    }
    Ok(())
}
