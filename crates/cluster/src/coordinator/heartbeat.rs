//! This host's lease. Heartbeats renew it, and their replies bring the roster and the voters.

use super::Coordinator;
use super::messages::{Call, Heartbeat, Renewal, decode_renewal};
use crate::membership::Contact;
use crate::state::{DEFAULT_LOST_AFTER, Space};
use dvs_api::level::Level;
use dvs_api::sync::lock;
use dvs_sys::clock;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// Without a renewal for this long, the host has lost contact with the leader.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// An election must end within a request's timeout, and before a lock with the default time to live is lost.
const MAX_ELECTION_DELAY: Duration = Duration::from_secs(3);

/// How long after a renewal a voter does not campaign. Raft's own timeout is an eighth of the default lease, and this
/// keeps that ratio for longer ones. Slow renewals show overloaded hosts, whose silence is then no sign of a loss.
///
/// The delay counts from renewals, which need a majority, and not from Raft's heartbeats: a leader that can send but not
/// receive must not prevent an election.
fn election_delay(lost_after: Duration, round_trip: Duration) -> Duration {
    let for_load = (round_trip * 8).min(lost_after * 3 / 8);
    (lost_after.saturating_sub(DEFAULT_LOST_AFTER) / 8).max(for_load).min(MAX_ELECTION_DELAY)
}

#[derive(Default)]
pub(super) struct OwnLease {
    /// When the last successful heartbeat was sent, on the boot clock.
    renewed: Option<i64>,
    /// How long it lasts from then.
    ttl: Duration,
    /// How long the slowest recent renewal took.
    round_trip: Duration,
    /// It has run out since this daemon started.
    has_lapsed: bool,
    /// No heartbeat is sent after this instant.
    withheld_from: Option<std::time::Instant>,
}

impl OwnLease {
    fn age(&self) -> Duration {
        self.renewed
            .map_or(Duration::MAX, |time| Duration::from_nanos(clock::boot().abs_diff(time)))
    }
}

impl Coordinator {
    /// How long this host is certain not to be declared lost. Work that only one host may do must stop at zero.
    pub fn lease(&self) -> Duration {
        let lease = lock(&self.lease);
        lease.ttl.saturating_sub(lease.age())
    }

    /// Whether this daemon has had a lease that ran out.
    pub fn has_lapsed(&self) -> bool {
        let lease = lock(&self.lease);
        lease.has_lapsed || lease.renewed.is_some() && lease.age() > lease.ttl
    }

    /// Stops the heartbeats from an instant on, so that this host is fenced and declared lost. `None` undoes that.
    pub fn withhold_heartbeats(&self, from: Option<std::time::Instant>) {
        lock(&self.lease).withheld_from = from;
    }

    /// Whether a leader has answered recently.
    pub fn is_in_contact(&self) -> bool {
        lock(&self.lease).age() < CONTACT_TIMEOUT
    }

    pub(super) async fn send_heartbeats(self: Arc<Self>) {
        let (mut local, mut leader) = (self.local.subscribe(), self.leader.subscribe());
        let mut ttl = None;
        loop {
            // While the replica starts or stops, a heartbeat would report it as failed.
            let _ = local.wait_for(Option::is_some).await;
            while lock(&self.lease).withheld_from.is_some_and(|it| !it.elapsed().is_zero()) {
                tokio::time::sleep(MAX_INTERVAL / 10).await;
            }
            let renewal = self.renew(ttl).await;
            let contact = match (&renewal, *leader.borrow_and_update()) {
                (None, _) => Contact::None,
                (_, Some(node)) if node == self.node => Contact::Leading,
                _ => Contact::Following,
            };
            self.membership.iter().for_each(|membership| membership.set_contact(contact));
            let Some(Renewal { lost_after, voters, roster, containers }) = renewal else {
                continue;
            };
            *lock(&self.voters) = voters;
            drop(roster.map(|roster| self.adopt_later(roster)));
            if !containers.is_empty() {
                self.drop_unused_spaces(containers);
            }
            if ttl.replace(lost_after) == Some(lost_after) {
                tokio::select! {
                    () = tokio::time::sleep((lost_after / 8).min(MAX_INTERVAL)) => {}
                    _ = local.changed() => {}
                    _ = leader.changed() => {}
                }
            }
        }
    }

    async fn renew(self: &Arc<Self>, ttl: Option<Duration>) -> Option<Renewal> {
        let store = self.local().map(|local| local.replica.store().clone());
        let generation = self.generation();
        let heartbeat = Heartbeat {
            replica: store
                .filter(|store| store.generation() == generation)
                .map(|store| store.replica()),
            generation,
            address: self.membership.as_ref().map(|membership| membership.address()),
            ttl,
            roster_version: self
                .membership
                .as_ref()
                .map_or(0, |membership| membership.signed_version()),
            level: Level::supported(),
            unlinked: Some(self.unlinked_members()),
        };
        let (sent, leader) = (clock::boot(), *self.leader.borrow());
        let reply = timeout(CONTACT_TIMEOUT, self.retry(Call::Heartbeat(heartbeat))).await.ok()?;
        let (renewal, level, lost) = decode_renewal(&reply)?;
        self.set_lost_hosts(lost);
        self.level.send_replace(Some(level));
        // The next heartbeat asks for `lost_after`, and may shorten the lease even if its reply is lost.
        let ttl = ttl.unwrap_or(Duration::MAX).min(renewal.lost_after);
        // The wait for a new leader says nothing about load.
        let has_waited = leader != *self.leader.borrow() || !self.is_in_contact();
        let took = Duration::from_nanos(if has_waited { 0 } else { clock::boot().abs_diff(sent) });
        let round_trip = took.max(lock(&self.lease).round_trip * 3 / 4);
        if let Some(local) = self.local() {
            local.replica.postpone_campaign(election_delay(ttl, round_trip));
        }
        let has_lapsed = self.has_lapsed();
        let mut lease = lock(&self.lease);
        *lease = OwnLease { renewed: Some(sent), ttl, round_trip, has_lapsed, ..*lease };
        Some(renewal)
    }

    /// Drops the key spaces of containers that were removed.
    fn drop_unused_spaces(self: &Arc<Self>, containers: Vec<u64>) {
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            let Some(daemon) = this.daemon.upgrade() else { return };
            for id in containers.into_iter().filter(|id| !daemon.has_container(*id)) {
                let call = Call::DropSpace(Space::Container { home: this.node, id });
                if let Err(failure) = this.block_on(|this| async move { this.forward(call).await })
                {
                    return log::debug!("the keys of container {id:x} stay for now: {failure}");
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_election_delay_grows_with_the_lease_up_to_a_limit() {
        let delays = [2, 4, 12, 20, 28, 3600]
            .map(|it| election_delay(Duration::from_secs(it), Duration::ZERO));
        assert_eq!(delays, [0, 0, 1, 2, 3, 3].map(Duration::from_secs));
    }

    #[test]
    fn slow_renewals_delay_an_election_by_less_than_half_the_lease() {
        let delays =
            [1, 100, 1000].map(|it| election_delay(DEFAULT_LOST_AFTER, Duration::from_millis(it)));
        assert_eq!(delays.map(|it| it.as_millis()), [8, 800, 1500]);
    }
}
