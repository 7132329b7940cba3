//! Applies each new overview to this host: workers, the proxy, names in networks, images and events.

use super::gateway::{self, Entrance};
use super::worker::Worker;
use crate::state::Host;
use dvs_api::service::{Overview, Service};
use dvs_api::sync::lock;
use dvs_store::durable;
use std::sync::Arc;
use std::time::Duration;

/// The interval at which ports that were taken are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// So many hosts fetch a service's image in advance, so that it outlives the hosts of its replicas.
const IMAGE_HOLDERS: usize = 3;

pub(super) fn run(host: &Arc<Host>) {
    let (services, mut before) = (&host.services, host.services.overview());
    // The names resolve for as long as these exist.
    let mut _entrances = Vec::new();
    while let Ok(node) = host.coordinator().map(|it| it.node()) {
        let overview = services.overview();
        start_workers(host, node, &overview, before.revision == 0);
        if !overview.services.is_empty() || services.proxy.get().is_some() {
            *lock(&services.warnings) = match gateway::proxy(host, node) {
                Ok(proxy) => {
                    let (warnings, listed) = (
                        proxy.configure(&overview),
                        overview.services.values().filter(|it| !it.is_removed),
                    );
                    _entrances = Vec::from_iter(listed.map(|service| {
                        let entrance = Arc::new(Entrance {
                            proxy: Arc::clone(proxy),
                            service: service.name.clone(),
                        });
                        host.neighbourhood().list_service(service, Arc::downgrade(&entrance) as _);
                        entrance
                    }));
                    warnings
                }
                Err(error) => overview
                    .services
                    .keys()
                    .map(|name| (name.clone(), format!("the proxy cannot start: {error}")))
                    .collect(),
            };
        }
        services.reporter.wake();
        for service in overview.services.values().filter(|_| overview.revision > 0) {
            let earlier = before.services.get(&service.name);
            if before.revision == 0
                || earlier.is_none_or(|it| it.current.number != service.current.number)
            {
                prefetch(host, &overview, service);
            }
            announce(host, earlier, service);
        }
        if (&overview.services, &overview.node_labels) != (&before.services, &before.node_labels) {
            store(host, &overview)
                .unwrap_or_else(|error| log::warn!("cannot store the list of services: {error}"));
        }
        let names = |it: &Overview| {
            Vec::from_iter(
                it.services.values().filter(|it| !it.is_removed).map(|it| it.name.clone()),
            )
        };
        if before.revision == 0 || names(&overview) != names(&before) {
            host.drop_replica_logs(&overview);
        }
        before = overview;
        let is_complete = lock(&services.warnings).is_empty();
        services.agent.wait(if is_complete { Duration::MAX } else { RETRY_INTERVAL });
    }
}

/// Gives each replica of this host a worker. With `adopt`, also those that only have a container.
fn start_workers(host: &Arc<Host>, node: u16, overview: &Overview, adopt: bool) {
    let assigned = overview
        .services
        .values()
        .flat_map(|it| &it.replicas)
        .filter(|it| it.is_on(node) && overview.revision > 0);
    let existing = adopt
        .then(|| host.detached().all())
        .into_iter()
        .flatten()
        .filter_map(|it| it.options().0.service_replica());
    for id in assigned.map(|it| it.id).chain(existing) {
        lock(&host.services.workers).entry(id).or_insert_with(|| Worker::start(host, id));
    }
    lock(&host.services.workers).values().for_each(|worker| worker.wakeup.wake());
}

fn prefetch(host: &Arc<Host>, overview: &Overview, service: &Service) {
    let catalog = host.replication.catalog();
    let is_allowed = |name: &String| {
        service.current.spec.violated(name, overview.node_labels.get(name)).is_none()
    };
    if catalog
        .live
        .iter()
        .map(|node| catalog.name_of(*node))
        .filter(is_allowed)
        .take(IMAGE_HOLDERS)
        .any(|name| name == host.config().name)
    {
        let (name, version) = (service.name.clone(), service.current.number);
        host.in_background("service-image", move |host| {
            if let Err(failure) = super::container::fetch(host, &name, version) {
                log::info!("service {name}: {failure}");
            }
        });
    }
}

/// Records an event when the number of replicas, the version or the state of an update has changed.
fn announce(host: &Host, before: Option<&Service>, service: &Service) {
    let facts = |it: &Service| {
        [
            ("replicas", it.desired.to_string()),
            ("version", it.current.number.to_string()),
            ("update", it.rollout.word().into()),
        ]
    };
    if before.map(facts) != Some(facts(service)) {
        host.events().tell(
            "service",
            &service.name,
            facts(service).map(|(name, value)| (name.to_owned(), value)).into(),
        );
    }
}

fn store(host: &Host, overview: &Overview) -> std::io::Result<()> {
    let (folder, name) = host.overview_file();
    if overview.services.is_empty() && overview.node_labels.is_empty() {
        return durable::remove(&folder, &name);
    }
    durable::replace(&folder, &name, &postcard::to_stdvec(overview).map_err(std::io::Error::other)?)
}
