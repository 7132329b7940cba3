//! Gives shared folders, volumes and `/tmp` of a one-node container to the kernel, as bind mounts.
//!
//! The file server still has each of them, below the mount. [`decision`] has the rules.

mod decision;
mod host;
pub(super) mod sockets;

use super::server::{FileService, Files};
use decision::{Container, Folder, Source};
use dvs_api::guest::Vos;
use dvs_api::mounts::MountWay;
use dvs_api::protocol::ShareOption;
use dvs_api::settings::Settings;
use dvs_container::Prepared;
use dvs_fs::tree::host::HostTree;
use dvs_fs::{Share, ShareMode};
use dvs_fs_client::Client;
use dvs_store::folders::Folders;
use dvs_sys::{bind_mount, features, hostfile, process};
use std::fs::{self, DirEntry, File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) const TMP: &str = "/tmp";

/// A mount that the kernel can serve, or the reason why not.
type Way = Result<Arc<OwnedFd>, String>;

struct Candidate {
    path: PathBuf,
    /// `None` for `/tmp` and sockets.
    share: Option<Share>,
    way: Way,
}

/// The mounts of a container that is about to start.
pub(crate) struct MountPlan {
    files: Arc<FileService>,
    candidates: Vec<Candidate>,
    /// Sockets of the host, with their resolved mount points. They have no other way.
    sockets: Vec<ShareOption>,
    /// The host's folder for `/tmp`.
    tmp: PathBuf,
    /// The bind mounts of the checkpoint that it starts from.
    required: Vec<PathBuf>,
    /// [`MountPlan::settle`] has run.
    is_settled: bool,
}

/// What [`MountPlan::new`] looks at.
struct Survey<'a> {
    tree: &'a HostTree,
    settings: Settings,
    container: Container,
    tables: host::Tables,
    /// The mount points of all shares, also of those that the user did not name.
    shares: Vec<PathBuf>,
    /// Directories and links that the tree adds to the image.
    additions: Vec<PathBuf>,
}

impl Survey<'_> {
    fn share(&self, share: &Share, path: &Path, named: &ShareOption) -> Way {
        let shared = self.tree.shared_at(path).ok_or("another share covers it")?;
        let status = hostfile::status(shared.fd.as_fd()).map_err(|error| error.to_string())?;
        let (ids, Folders { run, state }) = (process::effective_ids(), Folders::of_process());
        let is_volume = super::server::is_volume(&state, named);
        let mut anonymous = self.settings.image.iter().flat_map(|it| &it.anonymous_volumes);
        let overlaps = |hidden: &PathBuf| {
            let hidden = hidden.canonicalize().unwrap_or_else(|_| hidden.clone());
            self.tables.contains(&share.host, &hidden) || self.tables.contains(&hidden, &share.host)
        };
        let mut folder = Folder {
            host: share.host.clone(),
            mode: share.mode,
            is_volume,
            is_replicated: self.settings.replicated_volumes.contains_key(&named.host),
            is_anonymous: is_volume && anonymous.any(|it| named.host.ends_with(it)),
            is_directory: status.mode & libc::S_IFMT == libc::S_IFDIR,
            is_local: shared.is_local,
            is_tmpfs: false,
            has_protected_parts: shared.has_protected_parts,
            has_host_mounts: false,
            has_host_sockets: false,
            has_inner_shares: self.shares.iter().filter(|it| it.starts_with(path)).count() > 1,
            has_additions: self.additions.iter().any(|it| is_below(it, path)),
            has_foreign_owner: ids.0 != 0 && (status.uid, status.gid) != ids,
            is_noexec: false,
        };
        // The host's tables are read only if they can change the answer.
        self.check(path, &Source::Share(folder.clone()))?;
        if !share
            .host
            .metadata()
            .is_ok_and(|it| (it.dev(), it.ino()) == (status.device, status.inode))
        {
            return Err("another share covers it".into());
        }
        let mount = self.tables.mount_of(&share.host).ok_or("the host's mounts cannot be read")?;
        folder.is_tmpfs = mount.kind == "tmpfs";
        folder.is_noexec = self.is_noexec(&share.host);
        folder.has_host_mounts = self.tables.has_mounts_below(&share.host);
        folder.has_protected_parts = !is_volume && [run, state].iter().any(overlaps);
        // A restored container finds its own sockets there.
        let is_restored = self.container.restored_mounts.is_some();
        let entries = if is_restored { Vec::new() } else { host::sample(&share.host) };
        let is_channel =
            |it: &DirEntry| it.file_type().is_ok_and(|it| it.is_socket() || it.is_fifo());
        let is_foreign = |it: &DirEntry| it.metadata().is_ok_and(|it| (it.uid(), it.gid()) != ids);
        folder.has_host_sockets = !is_volume
            && !is_restored
            && (entries.iter().any(is_channel) || self.tables.has_sockets(&share.host));
        folder.has_foreign_owner = ids.0 != 0 && entries.iter().any(is_foreign);
        self.check(path, &Source::Share(folder)).map(|()| shared.fd)
    }

    /// Creates the folder for `/tmp`, if that can be a bind mount.
    fn tmp(&self, folder: &Path) -> Way {
        let has_additions =
            self.shares.iter().chain(&self.additions).any(|it| is_below(it, TMP.as_ref()));
        let source = Source::Tmp {
            is_kept: self.container.is_detached || self.settings.output_layer.is_some(),
            is_read_only: self.settings.read_only,
            is_empty: !has_additions && self.tree.is_empty_scratch_folder(TMP.as_ref()),
        };
        self.check(TMP.as_ref(), &source)?;
        if folder.parent().is_some_and(|it| self.is_noexec(it)) {
            return Err("the state folder's mount forbids execution".into());
        }
        let create = |path: &Path| {
            fs::create_dir(path)?;
            let created = File::open(path)?;
            // It has these only if the state folder passes them on.
            for acl in [c"system.posix_acl_default", c"system.posix_acl_access"] {
                let _ = hostfile::remove_xattr(created.as_fd(), acl);
            }
            created.set_permissions(Permissions::from_mode(0o1777)).map(|()| created)
        };
        let created = create(folder).map(|it| Arc::new(it.into()));
        created.map_err(|error: io::Error| format!("its folder cannot be created: {error}"))
    }

    /// Whether a bind mount of a folder would forbid execution. Only root can allow it there.
    fn is_noexec(&self, folder: &Path) -> bool {
        let mount = || self.tables.mount_of(&folder.canonicalize().ok()?);
        process::effective_ids().0 != 0
            && mount().is_none_or(|it| it.options.split(',').any(|option| option == "noexec"))
    }

    fn check(&self, path: &Path, source: &Source) -> Result<(), String> {
        decision::obstacle(&self.container, path, source).map_or(Ok(()), |why| Err(why.into()))
    }
}

fn is_below(path: &Path, folder: &Path) -> bool {
    path != folder && path.starts_with(folder)
}

impl MountPlan {
    /// `folder` is the container's own, which is removed with it. `kept` holds a detached container's files.
    pub(crate) fn new(
        (files, wanted): (&Arc<FileService>, &Files<'_>),
        (folder, kept): (&Path, Option<&Path>),
        spans_nodes: bool,
    ) -> MountPlan {
        let (server, files, tmp) = (files.server(), Arc::clone(files), folder.join("tmp"));
        let Some(tree) = server.as_ref().and_then(|it| it.any_host_tree()) else {
            return MountPlan {
                files,
                candidates: Vec::new(),
                sockets: Vec::new(),
                tmp,
                required: Vec::new(),
                is_settled: false,
            };
        };
        let settings = Settings::of(wanted.options).unwrap_or_default();
        let restored = kept.and_then(dvs_store::checkpoints::being_restored);
        let container = Container {
            forces_file_server: settings.file_server || features::is_left_out("bind-mounts"),
            spans_nodes,
            is_other_guest: settings.vos != Vos::Linux,
            has_stored_owners: process::effective_ids().0 != 0
                && (settings.subordinate_ids || settings.needs_fence()),
            is_detached: kept.is_some(),
            restored_mounts: restored.map(|it| dvs_store::checkpoints::bind_mounts(&it)),
        };
        let all = wanted.config(PathBuf::new(), kept.is_some()).shares;
        let links = settings.host_view.links.iter().map(|(link, _)| link);
        let tmpfs = settings.sandbox.tmpfs.iter().map(|it| &it.path);
        let additions = links.chain(tmpfs).chain(&settings.directories).cloned().collect();
        let shares = all.iter().map(|it| tree.mount_point(&it.path)).collect();
        let survey = Survey {
            tree,
            settings,
            container,
            tables: host::Tables::default(),
            shares,
            additions,
        };
        let (mut candidates, mut sockets) = (Vec::new(), Vec::new());
        // The tree's shares begin with those that the user named.
        for ((named, share), path) in wanted.options.shares.iter().zip(all).zip(&survey.shares) {
            if survey.settings.sockets.contains(&named.path) {
                sockets.push(ShareOption { path: path.clone(), ..named.clone() });
                continue;
            }
            let way = survey.share(&share, path, named);
            candidates.push(Candidate { path: path.clone(), share: Some(share), way });
        }
        let tmpfs = survey.settings.sandbox.tmpfs.iter().map(|it| &it.path);
        if !survey.shares.iter().chain(tmpfs).any(|it| it == Path::new(TMP)) {
            candidates.push(Candidate { path: TMP.into(), share: None, way: survey.tmp(&tmp) });
        }
        let required = survey.container.restored_mounts.unwrap_or_default();
        MountPlan { files, candidates, sockets, tmp, required, is_settled: false }
    }

    /// Makes the detached mounts that the kernel allows, once.
    ///
    /// # Errors
    /// The container is gone.
    pub(crate) fn settle(&mut self, container: &mut Prepared) -> Result<(), String> {
        if std::mem::replace(&mut self.is_settled, true) {
            return Ok(());
        }
        if self.candidates.iter().any(|it| it.way.is_ok()) {
            let namespace = container.user_namespace().map_err(|error| error.to_string())?;
            self.candidates.iter_mut().for_each(|it| it.clone_mount(&namespace));
        }
        self.separate_overlaps();
        self.announce_writes();
        self.separate_overlaps();
        Ok(())
    }

    /// Whether the file server serves files that outsiders can lock too.
    pub(crate) fn needs_host_locks(&self) -> bool {
        let mut served = self.candidates.iter().filter(|it| it.way.is_err());
        served.any(|it| it.share.as_ref().is_some_and(|it| it.mode != ShareMode::CopyOnWrite))
    }

    /// Gives the bind mounts to a container that is about to be finished.
    ///
    /// # Errors
    /// A checkpoint's processes would see other inode numbers, or a socket cannot be mounted.
    pub(crate) fn apply(
        mut self,
        container: &mut Prepared,
        client: &Client,
    ) -> Result<Vec<MountWay>, String> {
        self.settle(container)?;
        if self.needs_host_locks() {
            client.forward_locks(true);
        }
        for socket in &self.sockets {
            let namespace = container.user_namespace().map_err(|error| error.to_string())?;
            let way = Ok(Arc::new(sockets::mount(socket, &namespace)?));
            self.candidates.push(Candidate { path: socket.path.clone(), share: None, way });
        }
        let ways = self.candidates.iter().map(|it| MountWay {
            path: it.path.clone().into(),
            obstacle: it.way.as_ref().err().cloned(),
        });
        let ways: Vec<MountWay> = ways.collect();
        let mut required = ways.iter().filter(|it| self.required.contains(&it.path.clone().into()));
        if let Some((path, why)) = required.find_map(|it| Some((&it.path, it.obstacle.as_ref()?))) {
            return Err(format!(
                "the checkpoint needs {} as a bind mount, but {why}",
                path.display()
            ));
        }
        pin_mount_points(&self.files, client, &ways);
        for Candidate { path, share, way } in self.candidates {
            let Some(mount) = way.ok().and_then(Arc::into_inner) else { continue };
            if share.is_none() && self.sockets.iter().all(|it| it.path != path) {
                let _ = self.files.tmp.set(self.tmp.clone());
            }
            container.add_host_mount(path.into_os_string().into_vec().into(), mount);
        }
        Ok(ways)
    }

    /// Gives a folder to the file server if that also serves it at another path, so that locks and caches agree.
    fn separate_overlaps(&mut self) {
        let host = |it: &Candidate| {
            it.share
                .as_ref()
                .filter(|it| it.mode != ShareMode::CopyOnWrite)
                .map(|it| it.host.clone())
        };
        let mut served: Vec<PathBuf> =
            self.candidates.iter().filter(|it| it.way.is_err()).filter_map(host).collect();
        while let Some(other) = served.pop() {
            for candidate in self.candidates.iter_mut().filter(|it| it.way.is_ok()) {
                let overlaps = |own: &PathBuf| own.starts_with(&other) || other.starts_with(own);
                if let Some(own) = host(candidate).filter(overlaps) {
                    candidate.way = Err(format!("it overlaps the share of {}", other.display()));
                    served.push(own);
                }
            }
        }
    }

    fn announce_writes(&mut self) {
        let server = self.files.server();
        let tree = server.as_ref().and_then(|it| it.any_host_tree());
        for candidate in self.candidates.iter_mut().filter(|it| it.way.is_ok()) {
            if !tree.is_some_and(|tree| tree.allow_direct_writes(&candidate.path)) {
                candidate.way = Err("a backup was running when the container started".into());
            }
        }
    }
}

impl Candidate {
    /// Replaces the folder by a detached mount of it.
    fn clone_mount(&mut self, namespace: &File) {
        let Ok(folder) = &self.way else { return };
        let read_only = self.share.as_ref().is_some_and(|it| it.mode == ShareMode::ReadOnly);
        let is_root = process::effective_ids().0 == 0;
        let clone = if is_root { bind_mount::id_mapped } else { bind_mount::unprivileged };
        self.way = clone(folder.as_fd(), namespace, read_only).map(Arc::new).map_err(|error| {
            let kind = if is_root { "an id-mapped" } else { "a bind" };
            format!("the kernel refuses {kind} mount of it ({error})")
        });
    }
}

/// The paths of those mounts that the kernel serves.
pub(crate) fn bound_paths(ways: &[MountWay]) -> Vec<PathBuf> {
    ways.iter().filter(|it| it.obstacle.is_none()).map(|it| it.path.clone().into()).collect()
}

/// Keeps the kernel from dropping the names that lead to bind mounts, which would unmount them.
pub(crate) fn pin_mount_points(files: &FileService, client: &Client, ways: &[MountWay]) {
    let server = files.server();
    let Some(tree) = server.as_ref().and_then(|it| it.any_host_tree()) else { return };
    client.pin_names(bound_paths(ways).iter().flat_map(|it| tree.names_of(it)).collect());
}
