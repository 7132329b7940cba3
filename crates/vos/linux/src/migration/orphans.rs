//! The sessions and process groups of a checkpoint's trees, such as those of daemons.

use super::Refusal;
use super::jobs::Job;
use super::sandbox::Container;
use crate::Personality;
use crate::messages::Identity;
use dvs_checkpoint::{Error, Orphan, Result, Tracee};
use dvs_container::launch::{LaunchSpec, SessionSpec};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

impl Personality {
    /// Moves the orphans of other nodes here, with their descendants. Their ghosts keep their groups and sessions.
    pub(super) fn fetch_orphans(self: &Arc<Self>) -> Result<()> {
        let roots = self.other_nodes().into_iter().filter_map(|node| self.roots_of(node)).flatten();
        for (pid, name) in
            roots.filter(|(pid, _)| self.identity_of(*pid).is_ok_and(|it| it.parent <= 1))
        {
            if let Err(Refusal::Unsupported(reason) | Refusal::Failed(reason)) =
                self.run_job(&Job::default(), pid, self.config.node, true)
            {
                return Err(Error::Busy(format!(
                    "process {pid} ({name}) cannot move to the home: {reason}"
                )));
            }
        }
        Ok(())
    }

    /// The ids of each frozen root that pid 1 has adopted. The launcher starts the others in new sessions.
    ///
    /// # Errors
    /// A restore, which creates the roots first, could not give an orphan its session or group.
    pub(super) fn orphans(&self, roots: &[u32]) -> Result<Vec<Option<Orphan>>> {
        let ids = |process: &u32| {
            let pid = self.pid_inside(*process)?;
            let Identity { parent, group, session, .. } = self.identity_of(pid).ok()?;
            // An orphan whose session is unknown gets a new one.
            let is_orphan = self.parent_of_body(pid).unwrap_or(parent) == 1 && session != 0;
            Some((is_orphan, Orphan { pid, group, session }))
        };
        let all: Option<Vec<_>> = roots.iter().map(ids).collect();
        let all = all.ok_or_else(|| Error::Busy("one of its processes has ended".into()))?;
        let is_available = |leader: u32| match all.iter().find(|(_, root)| root.pid == leader) {
            Some((_, root)) => root.group == leader,
            None => leader > 1 && self.process_of(leader).is_err(),
        };
        let describe = |(index, (is_orphan, root)): (usize, &(bool, Orphan))| {
            if index == 0 || !is_orphan {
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
        all.iter().enumerate().map(describe).collect()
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
