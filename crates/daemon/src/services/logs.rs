//! The logs of ended replicas. They stay on their node until their service is removed.

use crate::detached::Entry;
use crate::state::Host;
use dvs_api::service::Overview;
use dvs_api::settings::Settings;
use dvs_store::logs::former::{FormerLogs, REPLICAS};
use dvs_store::logs::{DEFAULT_LIMIT, Range, Reader};

/// Most logs of one service on one node. Together they also stay within the limit of one replica's log.
const MAX_LOGS: usize = 100;

/// The service of a container that is called `SERVICE-SLOT-ID`.
fn service_of(container: &str) -> &str {
    container.rsplitn(3, '-').last().unwrap_or_default()
}

impl Host {
    fn replica_logs(&self) -> FormerLogs {
        FormerLogs::new(&self.config().state, REPLICAS, &self.config().name)
    }

    /// The first time and the container's name of each log that a service has left here.
    pub(crate) fn ended_replicas(&self, service: &str) -> Vec<(i64, String)> {
        let all = self.replica_logs().list().into_iter();
        all.filter(|it| service_of(&it.0) == service).map(|(name, time, _)| (time, name)).collect()
    }

    /// Opens the log of an ended replica, if this node has it.
    pub(crate) fn replica_log(
        &self,
        container: &str,
        range: Range,
    ) -> Option<std::io::Result<Reader>> {
        let logs = self.replica_logs();
        let exists = dvs_api::names::check("container", container).is_ok()
            && logs.folder(container).exists();
        exists.then(|| logs.read(container, range))
    }

    /// Keeps the log of a replica whose container is about to be removed, and drops the oldest ones.
    pub(super) fn keep_replica_log(&self, entry: &Entry) {
        let (logs, name) = (self.replica_logs(), entry.name());
        if let Err(error) = logs.add(&name, entry.output()) {
            log::warn!("the log of {name} is lost: {error}");
        }
        let limit = Settings::of(&entry.options().0).ok().and_then(|it| it.log_limit);
        let mut total = 0;
        let own = logs.list().into_iter().filter(|it| service_of(&it.0) == service_of(&name));
        for (index, (name, _, size)) in own.rev().enumerate() {
            total += size;
            if index >= MAX_LOGS || index > 0 && total > limit.unwrap_or(DEFAULT_LIMIT) {
                logs.remove(&name);
            }
        }
        self.drop_replica_logs(&self.services.overview());
    }

    /// Removes the logs of services that no longer exist.
    pub(super) fn drop_replica_logs(&self, overview: &Overview) {
        let logs = self.replica_logs();
        for (name, ..) in logs.list().iter().filter(|_| overview.revision > 0) {
            if overview.services.get(service_of(name)).is_none_or(|it| it.is_removed) {
                logs.remove(name);
            }
        }
    }
}
