//! How a program finds paths, for those who do it in its name.

use super::Personality;
use dvs_container::launch::Standpoint;
use dvs_sys::task::{self, TaskStatus};

impl Personality {
    /// That of a thread which connects to a name; `None`: no socket of another node can be meant.
    pub(super) fn standpoint(
        &self,
        thread: u32,
        status: &TaskStatus,
        name: &[u8],
    ) -> Option<Standpoint> {
        let baseline = self.baseline()?;
        let file_ids =
            (baseline.users.inside(status.uids[3]), baseline.groups.inside(status.gids[3]));
        let mut standpoint = Standpoint { file_ids, ..Standpoint::default() };
        if name.first() == Some(&0) {
            return Some(standpoint);
        }
        let root = task::link(thread, "root").ok()?;
        let root = root.strip_suffix(b"/").unwrap_or(&root);
        let mut directory = Vec::new();
        if name.first() != Some(&b'/') {
            directory = [task::link(thread, "cwd").ok()?, b"/".to_vec()].concat();
        }
        if baseline.has_namespaces(thread) {
            standpoint.capabilities = status.capabilities[2];
        } else {
            // Its mounts are not known elsewhere.
            let below_root = || directory.strip_prefix(root).filter(|rest| rest.starts_with(b"/"));
            let start = if directory.is_empty() { &[] } else { below_root()? };
            let found = self.connections.as_ref()?.find(thread, &[start, name].concat())?;
            standpoint.inode = Some(dvs_carry::inode_number(&found).ok()?);
        }
        Some(Standpoint { root: root.to_vec().into(), directory: directory.into(), ..standpoint })
    }
}
