//! The sessions and process groups of a checkpoint's trees, such as those of daemons.

use super::sandbox::Container;
use crate::Personality;
use dvs_checkpoint::{Error, Orphan, Result, Tracee};
use dvs_container::launch::{LaunchSpec, SessionSpec};
use dvs_sys::task::TaskStatus;
use std::collections::{HashMap, HashSet};

impl Personality {
    /// The ids of each frozen root that pid 1 has adopted. The launcher starts the others in new sessions.
    ///
    /// # Errors
    /// A restore, which creates the roots first, could not give an orphan its session or group.
    pub(super) fn orphans(&self, roots: &[u32]) -> Result<Vec<Option<Orphan>>> {
        let ids = |status: &TaskStatus| Orphan {
            pid: status.inner_process(),
            group: status.ns_group.last().copied().unwrap_or(0),
            session: status.ns_session.last().copied().unwrap_or(0),
        };
        let statuses =
            roots.iter().map(|root| Ok(TaskStatus::read(*root)?)).collect::<Result<Vec<_>>>()?;
        let all = Vec::from_iter(statuses.iter().map(ids));
        let is_available = |leader: u32| match all.iter().find(|root| root.pid == leader) {
            Some(root) => root.group == leader,
            None => leader > 1 && self.holder_of(leader).is_err(),
        };
        let describe = |(index, (status, root)): (usize, (&TaskStatus, &Orphan))| {
            if index == 0 || status.parent != self.init {
                return Ok(None);
            }
            if is_available(root.session) && is_available(root.group) {
                return Ok(Some(*root));
            }
            Err(Error::Busy(format!(
                "the parent of process {} has ended, and its session or process group belongs to a process with a parent; start such programs with setsid",
                root.pid
            )))
        };
        statuses.iter().zip(&all).enumerate().map(describe).collect()
    }

    /// Adds placeholders for the orphans to those of the other roots. `spec` is that of the first program.
    pub(super) fn create_orphans(
        &self,
        container: &Container<'_>,
        mut orphans: Vec<Orphan>,
        placeholders: &mut HashMap<u32, Tracee>,
        (first, spec): (u32, &LaunchSpec),
    ) -> Result<()> {
        let roots = HashSet::<u32>::from_iter(
            orphans.iter().map(|it| it.pid).chain(placeholders.keys().copied()),
        );
        let used = HashSet::<u32>::from_iter(orphans.iter().flat_map(|it| [it.group, it.session]));
        let spare = (2..dvs_pm::blocks::BLOCK)
            .rfind(|pid| !roots.contains(pid) && !used.contains(pid))
            .unwrap_or(0);
        // Stand-ins for session leaders that have ended. They end again when this is dropped.
        let (mut leaders, mut groups) = (HashMap::new(), roots.clone());
        orphans.sort_by_key(|it| (it.session != it.pid, it.group != it.pid));
        for orphan in orphans {
            if !roots.contains(&orphan.session) && groups.insert(orphan.session) {
                let ids = (spec.credentials.uids[1], spec.credentials.gids[1]);
                let leader = LaunchSpec {
                    session: SessionSpec::New { terminal: None },
                    no_new_privileges: spec.no_new_privileges,
                    ..self.placeholder_spec(orphan.session, ids, &spec.limits)?
                };
                let mut leader = self.seize_idle(self.launch_idle(leader)?.1)?;
                leader.condemn();
                leaders.insert(orphan.session, leader);
            }
            let ancestor = if orphan.session == orphan.pid { first } else { orphan.session };
            let ancestor = placeholders.get(&ancestor).or(leaders.get(&ancestor));
            let ancestor = ancestor
                .ok_or_else(|| Error::Failed("the process image is inconsistent".into()))?;
            let parent = if groups.insert(orphan.group) { orphan.group } else { spare };
            placeholders.insert(orphan.pid, orphan.create(container, ancestor, parent)?);
        }
        Ok(())
    }
}
