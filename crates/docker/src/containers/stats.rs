//! A container's resource use and processes, over all its nodes.

use super::Container;
use crate::Api;
use crate::http::{Reply, Request, Result, Sink};
use dvs_api::manage::{ManageRequest, ManageResponse, Usage};
use dvs_api::protocol::{NodeInfo, Response};
use dvs_engine::syntax::times;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

/// One sample. `previous` is `Null` for the first.
fn sample(api: &Api, container: &Container, host: &NodeInfo, previous: &Value) -> Result<Value> {
    let nodes = match api.manage(container, |name| ManageRequest::Usage(Some(name))) {
        Ok(Response::Manage(ManageResponse::Usage(nodes))) => nodes,
        // A container that does not run uses nothing.
        Err(problem) if problem.status != StatusCode::CONFLICT => return Err(problem),
        _ => Vec::new(),
    };
    let sum = |value: &dyn Fn(&Usage) -> u64| nodes.iter().map(value).sum::<u64>();
    let cpus = i64::from(host.millicpus.div_ceil(1000));
    let transfer = |operation, bytes| json!({ "op": operation, "value": bytes });
    Ok(json!({
        "id": container.id,
        "name": format!("/{}", container.name()),
        "read": times::shown(dvs_sys::clock::real()),
        "preread": previous["read"].as_str().unwrap_or("0001-01-01T00:00:00Z"),
        "cpu_stats": {
            "cpu_usage": { "total_usage": sum(&|it| it.cpu_microseconds) * 1000 },
            // Clients divide by the growth of this, and multiply by the number of CPUs.
            "system_cpu_usage": dvs_sys::clock::monotonic() * cpus,
            "online_cpus": cpus,
        },
        "precpu_stats": previous.get("cpu_stats").unwrap_or(&json!({ "cpu_usage": { "total_usage": 0 } })),
        "memory_stats": { "usage": sum(&|it| it.memory), "limit": sum(&|it| it.memory_limit.unwrap_or(host.memory)), "stats": {} },
        "pids_stats": { "current": sum(&|it| it.processes.into()) },
        "blkio_stats": { "io_service_bytes_recursive": [transfer("read", sum(&|it| it.read)), transfer("write", sum(&|it| it.written))] },
        // Traffic is not counted by container.
        "networks": {},
    }))
}

pub(crate) fn stats(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    let (container, host) = (api.container(name)?, api.engine.first_daemon()?.node()?);
    let mut current = sample(api, &container, &host, &Value::Null)?;
    if !request.query.flag_or("stream", true) {
        if !request.query.flag("one-shot") {
            std::thread::sleep(INTERVAL);
            current = sample(api, &container, &host, &current)?;
        }
        return Reply::json(current);
    }
    let sink = request.stream(Sink::JSON);
    loop {
        sink.json(&current)?;
        std::thread::sleep(INTERVAL);
        current = match api
            .container(&container.id)
            .and_then(|now| sample(api, &now, &host, &current))
        {
            Err(problem) if problem.status == StatusCode::NOT_FOUND => return Ok(Reply::Streamed),
            result => result?,
        };
    }
}

pub(crate) fn top(api: &Api, request: &Request, name: &str) -> Result<Reply> {
    if request.query.get("ps_args") != Some("-ef") {
        request.query.refuse(&["ps_args"])?;
    }
    let container = api.container(name)?;
    container.check_running()?;
    let processes =
        dvs_engine::containers::processes(&api.home(&container)?, Some(container.key()))?;
    let rows = processes.into_iter().map(|it| {
        let seconds = it.cpu_microseconds / 1_000_000;
        let time = format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
        json!([
            it.user.to_string(),
            it.pid.to_string(),
            it.parent.to_string(),
            it.node,
            time,
            it.command
        ])
    });
    Reply::json(
        json!({ "Titles": ["UID", "PID", "PPID", "NODE", "TIME", "CMD"], "Processes": Value::from_iter(rows) }),
    )
}
