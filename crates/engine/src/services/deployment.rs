//! Sets a service's replicas, placement and update policy by the names and text forms of options.

use crate::syntax::{Choice, quantities, times};
use dvs_api::service::{Constraint, MAX_REPLICAS, Metric, Spec};
use std::time::Duration;

/// Sets one option. The error is the bare cause, for a caller that knows where the value was written.
pub fn set(spec: &mut Spec, name: &str, value: &str) -> Result<(), String> {
    fn add<T: PartialEq>(list: &mut Vec<T>, item: T) {
        list.retain(|it| *it != item);
        list.push(item);
    }
    let is_global = spec.is_global();
    let Spec { scaling, update, reservation, .. } = spec;
    let number = || value.parse::<u32>().map_err(|error| error.to_string());
    match name {
        "mode" => match value {
            "global" | "replicated" => spec.set_global(value == "global"),
            _ => return Err("write one of replicated, global".into()),
        },
        "replicas" if is_global => {
            return Err("a global service has one replica on each node; remove replicas".into());
        }
        "replicas" => (scaling.min, scaling.max) = replicas(value)?,
        "scale-cpu" => {
            (scaling.metric, (scaling.low, scaling.high)) = (Metric::Cpu, water_marks(value)?);
        }
        "scale-connections" => {
            (scaling.metric, (scaling.low, scaling.high)) =
                (Metric::Connections, water_marks(value)?);
        }
        "scale-down-after" => scaling.down_after = time(value)?,
        "reserve-cpu" => reservation.millicpus = cpus(value)?,
        "reserve-memory" => reservation.memory = memory(value)?,
        "constraint" => add(&mut spec.constraints, value.parse::<Constraint>()?),
        "placement-pref" => add(&mut spec.spread, spread(value)?),
        "replicas-max-per-node" => spec.max_per_node = number()?,
        "update-parallelism" => update.parallelism = number()?,
        "update-monitor" => update.monitor = time(value)?,
        "update-delay" => update.delay = time(value)?,
        "update-order" => update.order = Some(Choice::named(value)?),
        "update-failure-action" => update.on_failure = Choice::named(value)?,
        "start-timeout" => spec.start_timeout = time(value)?,
        "drain-timeout" => spec.drain_timeout = time(value)?,
        _ => return Err(format!("there is no option --{name}")),
    }
    Ok(())
}

fn pair(text: &str) -> Option<(u32, u32)> {
    let (first, second) = text.split_once(':').unwrap_or((text, text));
    Some((first.parse().ok()?, second.parse().ok()?))
}

/// Parses `N` or `MIN:MAX`.
pub fn replicas(text: &str) -> Result<(u32, u32), String> {
    pair(text)
        .filter(|(min, max)| min <= max && *max <= MAX_REPLICAS)
        .ok_or_else(|| format!("write N or MIN:MAX, with 0 <= MIN <= MAX <= {MAX_REPLICAS}"))
}

fn water_marks(text: &str) -> Result<(u32, u32), &'static str> {
    pair(text)
        .filter(|(low, high)| (1..*high).contains(low))
        .ok_or("write LOW:HIGH, with 0 < LOW < HIGH")
}

/// Parses `spread=node.labels.NAME` to the name.
pub fn spread(text: &str) -> Result<String, &'static str> {
    text.strip_prefix("spread=node.labels.")
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
        .ok_or("write spread=node.labels.NAME")
}

fn time(text: &str) -> Result<Duration, String> {
    times::duration("the time", text).map_err(|failure| failure.message)
}

fn cpus(text: &str) -> Result<u64, &'static str> {
    let cpus = text.parse::<f64>().ok().filter(|it| (0.0..=1e6).contains(it));
    cpus.map(|it| (it * 1000.0).round() as u64).ok_or("write a number of CPUs, such as 0.5 or 2")
}

fn memory(text: &str) -> Result<u64, &'static str> {
    (text == "0").then_some(0).or(quantities::size(text)).ok_or("write a size, such as 512m or 2g")
}
