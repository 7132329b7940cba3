//! `dvs service ls`, `ps` and `inspect`.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_api::service::{Metric, Order, Overview, Progress, Replica, Scaling, Service, Version};
use dvs_engine::services::status::{port, status};
use dvs_engine::syntax::Choice;
use serde_json::{Value, json};

/// How a list is printed.
#[derive(Debug, clap::Args)]
pub(crate) struct Form {
    /// Print only the names.
    #[arg(short, long, conflicts_with = "json")]
    quiet: bool,
    #[command(flatten)]
    list: ListArguments,
}

impl Form {
    fn print(
        &self,
        header: &[&'static str],
        rows: impl Iterator<Item = (Vec<String>, Value)>,
    ) -> Result<u8, Failure> {
        let (cells, values): (Vec<_>, Vec<_>) = rows.unzip();
        if self.quiet {
            cells.iter().try_for_each(|row| output::print_line(&row[0]))?;
        } else if !self.list.json {
            let mut table = Table::new(header);
            cells.into_iter().for_each(|row| table.row(row));
            table.print()?;
        }
        output::done(self.list.json, &values.into())
    }
}

/// The overview with only these services, or all. Prints their warnings.
fn select(names: &[String]) -> Result<Overview, Failure> {
    let mut overview = engine().services()?;
    if overview.revision == 0 {
        print_warning(
            "the cluster has no reachable leader, so this may be out of date; see: dvs cluster status",
        );
    }
    names.iter().try_for_each(|name| overview.get(name).map(drop))?;
    overview.services.retain(|name, _| names.is_empty() || names.contains(name));
    for (name, service) in &overview.services {
        service
            .warnings
            .iter()
            .for_each(|warning| print_warning(&format!("service {name}: {warning}")));
    }
    Ok(overview)
}

pub(super) fn services(form: &Form) -> Result<u8, Failure> {
    let row = |service: &Service| {
        let (spec, Scaling { min, max, .. }) =
            (&service.current.spec, service.current.spec.scaling);
        let range = if min < max { format!(" ({min}:{max})") } else { String::new() };
        let range = if spec.is_global() { " (global)".into() } else { range };
        let replicas = format!("{}/{}{range}", service.ready().count(), service.desired);
        let ports = Vec::from_iter(spec.ports.iter().map(port)).join(", ");
        (
            vec![service.name.clone(), replicas, spec.image.clone(), ports, status(service)],
            describe(service),
        )
    };
    form.print(
        &["NAME", "REPLICAS", "IMAGE", "PORTS", "STATUS"],
        select(&[])?.services.values().map(row),
    )
}

pub(super) fn replicas(names: &[String], form: &Form) -> Result<u8, Failure> {
    let overview = select(names)?;
    let mut all = Vec::from_iter(
        overview
            .services
            .values()
            .flat_map(|service| service.replicas.iter().rev().map(move |it| (service, it))),
    );
    all.retain(|(_, replica)| !replica.is_placeholder());
    all.sort_by_key(|(service, replica)| (&service.name, replica.slot));
    let row = |(service, replica): (&Service, &Replica)| {
        let load = overview.loads.get(&replica.id).filter(|_| replica.is_running());
        let value = json!({
            "name": service.container(replica),
            "service": service.name,
            "slot": replica.slot,
            "node": replica.node.as_ref().map(|it| &it.1),
            "version": replica.version,
            "state": replica.state.word(),
            "cpu_percent": load.map(|it| it.cpu),
            "connections": load.map(|it| it.connections),
            "reason": replica.reason,
        });
        let cell = |key| match &value[key] {
            Value::Null => "-".into(),
            other => other.as_str().map_or_else(|| other.to_string(), str::to_owned),
        };
        (
            ["name", "node", "version", "state", "cpu_percent", "connections", "reason"]
                .map(cell)
                .into(),
            value,
        )
    };
    form.print(
        &["NAME", "NODE", "VERSION", "STATE", "CPU%", "CONNECTIONS", "REASON"],
        all.into_iter().map(row),
    )
}

pub(super) fn inspect(names: &[String]) -> Result<u8, Failure> {
    let overview = select(names)?;
    let one = |service: &Service| {
        let mut value = describe(service);
        (value["spec"], value["previous_spec"]) =
            (version(&service.current), service.previous.as_ref().map(version).into());
        value
    };
    output::done(true, &names.iter().map(|name| one(&overview.services[name])).collect())
}

fn describe(service: &Service) -> Value {
    let spec = &service.current.spec;
    json!({
        "name": service.name,
        "image": spec.image,
        "version": service.current.number,
        "mode": spec.mode(),
        "running": service.ready().count(),
        "desired": service.desired,
        "min": spec.scaling.min,
        "max": spec.scaling.max,
        "ports": Vec::from_iter(spec.ports.iter().map(|it| json!({ "address": it.address, "published": it.host.0, "target": it.port }))),
        "converged": service.progress() == Progress::Converged,
        "status": status(service),
        "update": service.rollout.word(),
        "update_error": service.rollout_error,
        "warnings": service.warnings,
    })
}

fn version(Version { number, spec }: &Version) -> Value {
    json!({
        "version": number,
        "image": spec.image,
        "labels": spec.user_labels(),
        "networks": spec.networks,
        "aliases": spec.aliases,
        "scaling": {
            "metric": if spec.scaling.metric == Metric::Cpu { "cpu" } else { "connections" },
            "low": spec.scaling.low,
            "high": spec.scaling.high,
            "down_after_seconds": spec.scaling.down_after.as_secs_f64(),
        },
        "reservation": spec.reservation,
        "constraints": Vec::from_iter(spec.constraints.iter().map(ToString::to_string)),
        "spread": spec.spread,
        "max_per_node": spec.max_per_node,
        "update": {
            "parallelism": spec.update.parallelism,
            "monitor_seconds": spec.update.monitor.as_secs_f64(),
            "delay_seconds": spec.update.delay.as_secs_f64(),
            "order": if spec.stops_first() { Order::StopFirst } else { Order::StartFirst }.word(),
            "failure_action": spec.update.on_failure.word(),
        },
        "start_timeout_seconds": spec.start_timeout.as_secs_f64(),
        "drain_timeout_seconds": spec.drain_timeout.as_secs_f64(),
    })
}
