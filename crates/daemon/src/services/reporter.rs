//! Sends this host's reports to the leader, for as long as the cluster has a service.

use crate::state::Host;
use dvs_api::service::Resources;
use dvs_api::sync::lock;
use dvs_service::report::Report;
use std::sync::Arc;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(host: &Arc<Host>) {
    let (services, mut last, mut due) = (&host.services, Report::default(), Instant::now());
    while let Ok(coordinator) = host.coordinator() {
        if services.overview().services.is_empty() {
            services.reporter.wait(Duration::MAX);
            last = Report::default();
            continue;
        }
        let workers = lock(&services.workers).clone();
        let mut report = Report {
            name: host.config().name.clone(),
            capacity: Resources {
                millicpus: host.machine.millicpus.into(),
                memory: host.machine.memory,
            },
            is_drained: host.standings.own().drained || services.is_winding_down(),
            replicas: workers.iter().map(|(id, worker)| (*id, worker.observed())).collect(),
            waiting: services.proxy.get().map(|proxy| proxy.waiting()).unwrap_or_default(),
            warnings: lock(&services.warnings).clone(),
            // A host that cannot list its volumes must not seem to have lost them.
            volumes: dvs_store::volumes::all(&host.config().state).map_or_else(
                |_| last.volumes.clone(),
                |all| all.into_iter().filter(|it| !it.starts_with("anonymous-")).collect(),
            ),
            ..last.clone()
        };
        let (has_changed, is_due) = (report != last, Instant::now() >= due);
        if is_due {
            report.loads = workers.iter().map(|(id, worker)| (*id, worker.take_load())).collect();
            (report.utilisation, due) = (host.machine.utilisation(), Instant::now() + INTERVAL);
        }
        if (has_changed || is_due)
            && let Err(failure) = coordinator.report(report.clone(), has_changed)
        {
            log::debug!("the report on services: {failure}");
        }
        last = report;
        services.reporter.wait(due.saturating_duration_since(Instant::now()));
    }
}
