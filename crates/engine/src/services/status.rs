//! Describes services, and waits for their changes. A change goes on if nobody waits for it.

use crate::Engine;
use dvs_api::Failure;
use dvs_api::protocol::Publish;
use dvs_api::service::{Overview, Progress, Rollout, Service};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(100);

/// An outcome counts when it has lasted this long. A program that exits at once is briefly ready too.
const CONFIRMATION: Duration = Duration::from_millis(600);

/// How long a command waits for a new leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// The state in a few words.
pub fn status(service: &Service) -> String {
    match (service.progress(), service.rollout, &service.rollout_error) {
        _ if service.is_removed => "removing".into(),
        (Progress::Stuck(replica), ..) => format!("{}: {}", replica.state.word(), replica.reason),
        (_, rollout, Some(error)) => format!("{}: {error}", rollout.word()),
        (_, rollout @ (Rollout::Updating | Rollout::RollingBack), _) => rollout.word().into(),
        (Progress::Working, ..) => "converging".into(),
        _ if service.desired == 0 => "idle".into(),
        _ => "running".into(),
    }
}

/// As `docker service ls` writes it.
pub fn port(port: &Publish) -> String {
    let host = port.address.map_or_else(
        || format!("*:{}", port.host.0),
        |it| std::net::SocketAddr::new(it, port.host.0).to_string(),
    );
    format!("{host}->{}/tcp", port.port)
}

impl Engine {
    fn poll<T>(
        &self,
        mut step: impl FnMut(&Overview) -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let mut answered = Instant::now();
        while answered.elapsed() < LEADER_TIMEOUT {
            let overview = self.services()?;
            if overview.revision > 0 {
                answered = Instant::now();
                if let Some(result) = step(&overview)? {
                    return Ok(result);
                }
            }
            std::thread::sleep(INTERVAL);
        }
        Err(Failure::new(
            "the change is recorded, and continues when the cluster has a leader again; see: dvs cluster status",
        ))
    }

    /// Removes a service and waits until its replicas are gone.
    pub fn remove_service(&self, name: &str) -> Result<(), Failure> {
        self.first_daemon()?.edit_service(name, dvs_api::service::Edit::Remove)?;
        self.poll(|overview| Ok((!overview.get(name).is_ok_and(|it| it.is_removed)).then_some(())))
    }

    /// Waits until a service that was just changed has settled, and returns what went wrong. `show` gets each state.
    pub fn await_service(
        &self,
        changed: &Service,
        show: &dyn Fn(&Service),
    ) -> Result<Option<String>, Failure> {
        let (name, mut settled) = (&changed.name, None);
        let service = self.poll(|overview| {
            let service = overview.get(name)?;
            show(service);
            settled = (service.progress() != Progress::Working)
                .then(|| settled.unwrap_or_else(Instant::now));
            Ok(settled
                .is_some_and(|since| since.elapsed() >= CONFIRMATION)
                .then(|| service.clone()))
        })?;
        service.warnings.iter().for_each(|warning| self.warn(warning));
        Ok(match (service.progress(), &service.rollout_error) {
            (_, Some(error)) if changed.rollout == Rollout::Updating => Some(format!(
                "the update of {name} is {}: {error}; see: dvs service logs {name}",
                service.rollout.word()
            )),
            (Progress::Stuck(replica), _) => Some(format!(
                "replica {} of {name} is {}: {}; see: dvs service ps {name}",
                replica.slot,
                replica.state.word(),
                replica.reason
            )),
            _ => None,
        })
    }
}
