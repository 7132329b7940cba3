//! The file tree of a container that nobody has asked for yet.
//!
//! A program's first forty questions to its file system, for its loader, libraries and folders, are the same
//! for every program, and each wakes another core. So a prepared container has its tree served already, over
//! the image alone, and what nearly every program opens is read in it; the kernel then asks no more. When the
//! container is taken its shared folders and its name are added.
//!
//! Only for containers of one node: in these a kernel may keep all names.

use super::Guess;
use crate::adapters::TreeHooks;
use crate::context::NodeContext;
use crate::fs::bind_mounts::MountPlan;
use crate::fs::server::{FileService, Files, connect};
use crate::transport::Clients;
use dvs_api::protocol::{ContainerOptions, Failure, ImageOption, NetworkOption};
use dvs_container::{Prepared, StartError};
use dvs_fs::messages::ClientId;
use dvs_fs_client::{Client, Mount, MountHandle, MountOptions};
use dvs_store::folders::{OwnedFolder, container_folder};
use dvs_sys::clock;
use std::path::Path;
use std::sync::Arc;

/// What nearly every program opens, beside the C library.
const COMMON: [&str; 3] = ["/lib64/ld-linux-x86-64.so.2", "/etc/ld.so.preload", "/etc/ld.so.cache"];
/// What the start of a container looks at.
const PLACES: [&str; 3] = ["/dev/shm", "/proc", "/sys"];
/// Where programs are looked for.
const FOLDERS: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// A container's folder and tree. Its mount ends with its container, and so does all of this.
pub struct Ahead {
    /// The container's folder.
    pub folder: OwnedFolder,
    pub(crate) files: Arc<FileService>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) client: Arc<Client>,
    pub(crate) hooks: Arc<TreeHooks>,
    pub(crate) mount: MountHandle,
    /// When the tree was opened, by the real clock.
    begun: i64,
}

/// How coarse the times of files are, at most: a tick of a slow kernel.
const TICK: i64 = 10_000_000;

/// The folder of a container's files.
pub enum PlannedFolder {
    /// An empty one.
    New(OwnedFolder),
    /// That of a container which is prepared with its tree.
    Ahead(Box<(Prepared, Ahead)>),
}

impl PlannedFolder {
    /// Completes a prepared tree and plans its mounts, or replaces it by an empty folder if it does not fit.
    ///
    /// # Errors
    /// When a folder cannot be used.
    pub(crate) fn complete(
        self,
        files: &Files<'_>,
        host: &dyn NodeContext,
        id: u64,
    ) -> Result<(PlannedFolder, Option<MountPlan>), Failure> {
        let PlannedFolder::Ahead(mut ready) = self else { return Ok((self, None)) };
        if let Some(plan) = ready.1.complete(files, &mut ready.0)? {
            return Ok((PlannedFolder::Ahead(ready), Some(plan)));
        }
        let (container, tree) = *ready;
        let path = container_folder(&host.config().state, &format!("{id:x}"));
        if let Some(warm) = host.warm() {
            warm.reject(container, tree);
        }
        let in_use = || Failure::new(format!("{} is in use", path.display()));
        Ok((PlannedFolder::New(OwnedFolder::make(&path)?.ok_or_else(in_use)?), None))
    }
}

impl Ahead {
    /// Serves a tree in a prepared container.
    ///
    /// # Errors
    /// A sentence, or that the container is lost.
    pub(crate) fn begin(
        container: &mut Prepared,
        (id, folder): (ClientId, &Path),
        guess: &Guess,
    ) -> Result<Ahead, StartError> {
        let failed = |error: &dyn std::fmt::Display| StartError::Lost(error.to_string());
        let folder = OwnedFolder::make(folder).map_err(|error| failed(&error))?;
        let folder = folder.ok_or_else(|| failed(&"its folder is in use"))?;
        let begun = clock::real();
        let clients = Arc::new(Clients::default());
        // Its name and name server are told when it is taken.
        let options = ContainerOptions::default();
        let files = Files { options: &options, single: (0, 0), hostname: "dvs" };
        let files = FileService::start(
            (&files, Default::default(), true),
            &folder.path,
            None,
            Arc::clone(&clients),
            None,
        )
        .map_err(|error| failed(&error))?;
        files.one_client();
        let client = connect(&files, &clients, id).map_err(|error| failed(&error))?;
        client.forward_locks(guess.forwards_locks);
        let hooks = Arc::new(TreeHooks::default());
        let mut mount = None;
        let (mounted, seen) = (Arc::clone(&client), Arc::clone(&hooks));
        let serve = |fuse| {
            let options = MountOptions { alone: true, ..MountOptions::default() };
            mount = Some(Mount::serve(fuse, mounted, seen, options));
        };
        container.look_ahead(serve, paths(guess.program.as_deref()))?;
        let mount = mount.ok_or_else(|| failed(&"it has no file tree"))?;
        let mount = mount.map_err(|error| failed(&error))?;
        let files = Arc::new(files);
        Ok(Ahead { folder, files, clients, client, hooks, mount, begun })
    }

    /// Whether a container with these options can have such a tree.
    pub fn suits(options: &ContainerOptions, nodes: usize) -> bool {
        let plain = options.image == ImageOption::Host && options.network != NetworkOption::Host;
        let has_default_tree = dvs_api::settings::Settings::of(options)
            .is_ok_and(|it| !it.subordinate_ids && !it.needs_fence());
        nodes == 1 && plain && has_default_tree && !crate::limits::need_cgroups(options)
    }

    /// Whether what was looked at in the image has not been changed since.
    pub(crate) fn is_current(&self) -> bool {
        self.files.is_unchanged_since(self.begun - TICK)
    }

    /// Gives the tree to a container, and plans its mounts. `None`: the mount treats locks in the wrong way for them.
    ///
    /// # Errors
    /// When a folder cannot be used.
    fn complete(
        &self,
        files: &Files<'_>,
        container: &mut Prepared,
    ) -> Result<Option<MountPlan>, Failure> {
        let changed = self.files.complete(files, &self.folder.path)?;
        self.client.names_changed(&changed);
        let mut plan = MountPlan::new((&self.files, files), (&self.folder.path, None), false);
        plan.settle(container).map_err(Failure::new)?;
        Ok((plan.needs_host_locks() == self.client.forwards_locks()).then_some(plan))
    }
}

/// What is opened ahead, the most useful first.
fn paths(program: Option<&[u8]>) -> Vec<Vec<u8>> {
    let mut paths = COMMON.map(|path| path.as_bytes().to_vec()).to_vec();
    paths.extend(c_library());
    match program {
        Some(path) if path.starts_with(b"/") => paths.push(path.to_vec()),
        Some(name) if !name.contains(&b'/') => {
            paths.extend(FOLDERS.map(|folder| [folder.as_bytes(), b"/", name].concat()));
        }
        _ => {}
    }
    paths.extend(PLACES.map(|path| path.as_bytes().to_vec()));
    paths
}

/// The C library, which this process has loaded, too, by the path that the loader's cache has.
fn c_library() -> Option<Vec<u8>> {
    let loaded = std::fs::read_to_string("/proc/self/maps").ok()?;
    let path =
        loaded.lines().find_map(|line| line.get(line.find('/')?..)?.strip_suffix("/libc.so.6"))?;
    let path = path.strip_prefix("/usr").unwrap_or(path);
    Some(format!("{path}/libc.so.6").into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_looked_for_where_it_may_be() {
        let all = paths(Some(b"make"));
        let has = |wanted: &str| all.iter().any(|path| path == wanted.as_bytes());
        assert!(has("/bin/make") && has("/usr/local/bin/make") && has("/etc/ld.so.cache"));
        assert!(paths(Some(b"/opt/it")).contains(&b"/opt/it".to_vec()));
        assert_eq!(paths(Some(b"./here")), paths(None));
    }

    #[test]
    fn wishes_of_ones_own_need_a_tree_of_ones_own() {
        let plain = ContainerOptions::default();
        assert!(Ahead::suits(&plain, 1) && !Ahead::suits(&plain, 2));
        for other in [
            ContainerOptions { pids: Some(9), ..plain.clone() },
            ContainerOptions { image: ImageOption::Directory("/x".into()), ..plain.clone() },
            ContainerOptions { network: NetworkOption::Host, ..plain },
        ] {
            assert!(!Ahead::suits(&other, 1), "{other:?}");
        }
    }
}
