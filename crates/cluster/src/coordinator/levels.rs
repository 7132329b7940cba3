//! The cluster's level: the leader raises it when all members support a higher one, and features wait for it.

use super::forward::TIMEOUT;
use super::{Coordinator, Local};
use crate::state::Command;
use dvs_api::level::{Level, Levels};
use dvs_api::protocol::Failure;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Coordinator {
    /// The cluster's level as of the last heartbeat, and the levels that the members have reported to this host.
    pub fn levels(&self) -> Levels {
        let daemon = self.daemon.upgrade();
        let level_of = |node| match node {
            _ if node == self.node => Some((node, Level::supported())),
            _ => Some((node, daemon.as_ref()?.level_of(node)?)),
        };
        let hosts = self.members().into_iter().filter_map(level_of).collect();
        Levels { cluster: *self.level.borrow(), hosts }
    }

    /// A warning that names the members whose dvs is below the cluster's level, if there are any.
    pub fn downgrade_warning(&self) -> Option<String> {
        let Levels { cluster, hosts } = self.levels();
        let level = cluster?;
        let below = hosts.into_iter().filter(|(_, supported)| *supported < level);
        let names: Vec<String> = below.map(|(node, _)| self.names([node])).collect();
        (!names.is_empty()).then(|| level.refusal("this cluster", &names))
    }

    /// Checks that the cluster has reached the level that a feature needs. Call this before sending the leader anything
    /// that the level added.
    ///
    /// # Errors
    /// The message names the hosts to upgrade, or says why no leader answers.
    pub fn require_level(self: &Arc<Self>, needed: Level, feature: &str) -> Result<(), Failure> {
        let is_reached = move |level: &Option<Level>| level.unwrap_or_default() >= needed;
        let Levels { cluster, hosts } = self.levels();
        if is_reached(&cluster) {
            return Ok(());
        }
        let outdated = self.members().into_iter().filter_map(|node| match hosts.get(&node) {
            Some(level) => (*level < needed).then(|| self.names([node])),
            None => Some(format!("{} (not reached)", self.names([node]))),
        });
        let outdated: Vec<String> = outdated.collect();
        if !outdated.is_empty() {
            return Err(Failure::new(needed.refusal(feature, &outdated)));
        }
        let feature = feature.to_owned();
        self.block_on(|this| async move {
            let mut level = this.level.subscribe();
            if tokio::time::timeout(TIMEOUT, level.wait_for(is_reached)).await.is_ok() {
                return Ok(());
            }
            let cause = if this.is_in_contact() {
                "the cluster reaches it when all its hosts are up; see: dvs cluster status".into()
            } else {
                this.diagnose().await
            };
            Err(Failure::new(format!("{feature} needs level {needed}; {cause}")))
        })
    }

    /// On the leader: raises the level if the members allow it.
    pub(super) async fn raise_level(&self, local: &Local) -> Option<()> {
        let term = local.established_term().await?;
        let plan = || {
            let (leadership, state) = (local.leadership(term)?, local.state());
            let members = state.office.as_ref().map_or_else(
                || [self.node].into(),
                |office| office.registrar.roster.members.iter().map(|it| it.node).collect(),
            );
            next_level(state.level, &members, &state.live_hosts(), &leadership.levels)
        };
        plan()?;
        // No host joins between the decision and its entry.
        let _changing = local.changing.lock().await;
        let level = plan()?;
        local.commit(None, Some(term), Command::RaiseLevel(level)).await?;
        log::info!("the cluster has reached level {level}");
        Some(())
    }
}

/// The level that all members support, if it is higher than the current one. A lost member may return with any release.
fn next_level(
    current: Level,
    members: &BTreeSet<u16>,
    live: &BTreeSet<u16>,
    reported: &BTreeMap<u16, Level>,
) -> Option<Level> {
    let level_of = |node| reported.get(node).copied().filter(|_| live.contains(node));
    members.iter().map(level_of).min()?.filter(|common| *common > current)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_rises_only_to_what_every_member_has_reported() {
        let next = |current, live: &[u16], reported: &[(u16, u8)]| {
            let reported = reported.iter().map(|&(node, level)| (node, Level(level))).collect();
            next_level(Level(current), &[1, 2].into(), &live.iter().copied().collect(), &reported)
        };
        assert_eq!(next(1, &[1, 2], &[(1, 3), (2, 2)]), Some(Level(2)));
        assert_eq!(next(1, &[1, 2], &[(1, 2), (2, 2), (9, 1)]), Some(Level(2)), "9 was removed");
        assert_eq!(next(1, &[1, 2], &[(1, 2), (2, 1)]), None, "2 is not upgraded");
        assert_eq!(next(1, &[1, 2], &[(1, 2)]), None, "2 has not reported to this leader");
        assert_eq!(next(1, &[1], &[(1, 2), (2, 2)]), None, "2 is lost");
        assert_eq!(next(3, &[1, 2], &[(1, 2), (2, 2)]), None, "it never falls");
    }
}
