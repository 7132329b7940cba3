//! Reads and changes services, and runs their reconciler on the leader.

use super::messages::Call;
use super::placements::WATCH_TIMEOUT;
use super::{Coordinator, Local};
use crate::state::Command;
use dvs_api::service::{Edit, Overview, Template};
use dvs_api::{Error, ErrorKind, Failure};
use dvs_consensus::{RequestId, encode};
use dvs_service::report::Report;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// The resolution of the reconciler's timers.
const TICK: Duration = Duration::from_millis(250);
/// After a long pass, the reconciler leaves the thread to the log for this many times as long.
const REST_FACTOR: u32 = 4;

/// A call to the leader. Only append variants.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum ServiceCall {
    /// Result: the `Overview`, with loads.
    List,
    /// Result: the `Overview`, once it has another revision than this.
    Watch(u64),
    /// Result: nothing or a refusal, and the `Overview` after it.
    Edit(String, Edit),
    /// Result: the `Template`, if it exists.
    Template(String, u64),
    /// With `true`, more than the loads has changed.
    Report(Box<Report>, bool),
}

fn now() -> Duration {
    Duration::from_nanos(dvs_sys::clock::monotonic().unsigned_abs())
}

impl Local {
    pub(super) async fn answer_services(
        &self,
        from: u16,
        id: RequestId,
        call: ServiceCall,
    ) -> Option<Vec<u8>> {
        let overview = || self.state().services.overview();
        Some(match call {
            ServiceCall::List => {
                let term = self.replica.read_barrier().await?;
                let loads = self.leadership(term)?.reconciler.loads();
                encode(&Overview { loads, ..overview() })
            }
            ServiceCall::Watch(known) => {
                self.established_term().await?;
                let changed = self.state.services_changed.notified();
                if known == overview().revision {
                    let _ = timeout(WATCH_TIMEOUT, changed).await;
                } else {
                    // A daemon that has just started cannot tell an old revision from the latest.
                    self.replica.read_barrier().await?;
                }
                encode(&overview())
            }
            ServiceCall::Edit(name, edit) => [
                self.commit(Some(id), None, Command::EditService(name, edit)).await?,
                encode(&overview()),
            ]
            .concat(),
            ServiceCall::Template(name, version) => {
                self.replica.read_barrier().await?;
                encode(&self.state().services.template(&name, version))
            }
            ServiceCall::Report(report, is_urgent) => {
                let term = self.established_term().await?;
                self.leadership(term)?.reconciler.report(from, *report, now());
                if is_urgent {
                    self.state.reconcile.notify_one();
                }
                Vec::new()
            }
        })
    }

    /// Makes and commits one plan. Returns how long the planning took.
    async fn reconcile(&self) -> Option<Duration> {
        let (term, began) = (self.established_term().await?, Instant::now());
        let plan = {
            let (mut leadership, state) = (self.leadership(term)?, self.state());
            let members = state.office.iter().flat_map(|it| &it.registrar.roster.members);
            leadership
                .reconciler
                .set_members(members.map(|it| (it.node, it.name.clone())).collect());
            leadership.reconciler.plan(&state.services, &state.live_hosts(), now(), &mut || {
                u64::from_le_bytes(dvs_dvk::tls::secret())
            })
        };
        let cost = began.elapsed();
        if let Some(plan) = plan {
            self.commit(None, Some(term), Command::Reconcile(plan)).await?;
        }
        Some(cost)
    }
}

impl Coordinator {
    /// This host's number in the replicated state.
    pub fn node(&self) -> u16 {
        self.node
    }

    /// The current services.
    pub fn services(self: &Arc<Self>) -> Result<Overview, Failure> {
        self.call(Call::Services(ServiceCall::List))
    }

    /// Waits for an overview with another revision, for some seconds. `None` if no leader answers.
    pub fn watch_services(self: &Arc<Self>, revision: u64) -> Option<Overview> {
        self.watch(Call::Services(ServiceCall::Watch(revision)))
    }

    /// Makes a user's change, and returns an overview that includes it.
    pub fn edit_service(self: &Arc<Self>, name: String, edit: Edit) -> Result<Overview, Error> {
        let answer = self.call(Call::Services(ServiceCall::Edit(name, edit)));
        let (result, overview): (Result<(), Error>, _) =
            answer.map_err(|failure| ErrorKind::Unavailable.wrap(failure))?;
        result.map(|()| overview)
    }

    /// The template of a service's current or previous version.
    pub fn template(self: &Arc<Self>, name: &str, version: u64) -> Result<Template, Failure> {
        let found: Option<_> =
            self.call(Call::Services(ServiceCall::Template(name.into(), version)))?;
        found.ok_or_else(|| {
            Failure::new(format!("service {name} has no version {version} any more; try again"))
        })
    }

    /// Sends this host's report to the reconciler.
    pub fn report(self: &Arc<Self>, report: Report, is_urgent: bool) -> Result<(), Failure> {
        self.call(Call::Services(ServiceCall::Report(Box::new(report), is_urgent)))
    }

    pub(super) async fn reconcile_services(&self, local: &Local) {
        loop {
            let _ = self.leader.subscribe().wait_for(|leader| *leader == Some(self.node)).await;
            if let Some(cost) = local.reconcile().await.filter(|cost| cost.as_millis() > 0) {
                sleep(REST_FACTOR * cost).await;
            }
            let interval = if local.state().services.is_empty() { WATCH_TIMEOUT } else { TICK };
            let _ = timeout(interval, local.state.reconcile.notified()).await;
        }
    }
}
