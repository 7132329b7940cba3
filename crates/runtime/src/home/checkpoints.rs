//! Creates a checkpoint of a container, and starts a container from one.

use super::Home;
use crate::fs::bind_mounts::bound_paths;
use dvs_api::protocol::{Failure, ImageOption, ShareMode, ShareOption};
use dvs_api::settings::Settings;
use dvs_api::sync::lock;
use dvs_api::{Error, ErrorKind};
use dvs_checkpoint::Error as DumpError;
use dvs_container::launch::LaunchSpec;
use dvs_fs::tree::host::numbers::CopyScope;
use dvs_linux::ProgramRef;
use dvs_linux::migration::{Expected, PreCopy, Saved, SharedMounts, Target};
use dvs_store::checkpoints::{self, Checkpoint, Draft};
use dvs_store::locked_folders::LockedFolder;
use dvs_sys::clock;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// What a checkpoint is for.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    /// It has the container's files too.
    Stored {
        leave_running: bool,
    },
    Move,
    /// The function runs while the processes are frozen, and their writes have reached the file server.
    Periodic(&'a (dyn Fn() + Sync)),
}

impl Home {
    /// Saves the container's processes and files. Ends the processes unless `leave_running`.
    ///
    /// # Errors
    /// The name is in use, the container has state that cannot be saved, or a step failed. It runs on.
    pub fn checkpoint(&self, name: &str, leave_running: bool) -> Result<(), Error> {
        let _exclusive = lock(&self.increments);
        self.save_processes(
            (&self.host.config().state, name),
            Purpose::Stored { leave_running },
            None,
        )
    }

    /// Saves all processes for another home, as the checkpoint [`checkpoints::MOVING`] below `folder`, and ends them.
    ///
    /// # Errors
    /// As [`Home::checkpoint`].
    pub fn suspend(&self, folder: &Path) -> Result<(), Error> {
        self.save_processes((folder, checkpoints::MOVING), Purpose::Move, None)
    }

    pub(super) fn save_processes(
        &self,
        (state, name): (&Path, &str),
        purpose: Purpose<'_>,
        pre_copy: Option<&PreCopy<'_>>,
    ) -> Result<(), Error> {
        let (action, with_files, leave_running) = match purpose {
            Purpose::Stored { leave_running } => ("be checkpointed", true, leave_running),
            Purpose::Move => ("move with its processes", false, false),
            Purpose::Periodic(_) => ("be checkpointed", false, true),
        };
        let info = self.info();
        let refused = |kind: ErrorKind, reason: &str| {
            kind.error(format!("container {} cannot {action}: {reason}", info.name))
        };
        let (Some(first), Some(kept)) = (self.first.get(), self.files.kept()) else {
            return Err(refused(
                ErrorKind::Conflict,
                "it has not started, or has no persistent files",
            ));
        };
        if first.pid == 1 {
            return Err(refused(ErrorKind::Conflict, crate::preflight::INIT_IS_NOT_SAVED));
        }
        if self.is_frozen() {
            return Err(refused(
                ErrorKind::Conflict,
                &format!("it is paused; first: dvs unpause {}", info.name),
            ));
        }
        let mut draft = Draft::create(state, name)?;
        let path = draft.processes();
        let shares = self.shared_mounts(!with_files);
        let shared = SharedMounts {
            paths: shares.iter().map(|it| it.0.clone()).collect(),
            ..Default::default()
        };
        let complete = |saved: &Saved| {
            let locked = shared.locked.lock().unwrap().clone();
            if let Some(file) = locked.first().filter(|_| !with_files) {
                return Err(DumpError::Busy(format!(
                    "it has locked {}, and another container could take that lock meanwhile",
                    file.display()
                )));
            }
            let is_left_out = |it: &dvs_api::protocol::ProcessInfo| {
                it.state != 'Z' && !saved.pids.contains(&it.pid)
            };
            if let Some(other) = self.processes().into_iter().find(is_left_out) {
                // A health check or `dvs exec` may end by itself.
                return Err(DumpError::Busy(format!(
                    "process {} has started meanwhile, or cannot return from its node",
                    other.pid
                )));
            }
            // Other hosts have their own system files.
            let image = !with_files && self.facts().options.image != ImageOption::Host;
            let (server, scope) = (self.files.server(), CopyScope { shares: !with_files, image });
            let tree = server.as_ref().and_then(|it| it.any_host_tree());
            if tree.is_some_and(|it| !it.complete_numbers(scope)) {
                return Err(DumpError::Unsupported(
                    "it has over two million files, whose inode numbers would change".into(),
                ));
            }
            let mut store = || {
                let bytes = if with_files {
                    let files = draft.files()?;
                    let bytes = files.copy_from(kept)?;
                    files.commit(&info.name, &self.image, bytes).map(|()| bytes)?
                } else {
                    draft.omit_files().map(|()| None)?
                };
                let numbers = self.files.inode_numbers();
                draft.store_inode_numbers(&numbers)?;
                if let Some(tree) = tree {
                    // A moving home takes its volumes along.
                    draft.store_change_times(&tree.change_times(&numbers, !with_files))?;
                }
                draft.store_locked_folders(&locked_folders(&shares, &locked))?;
                draft.store_bind_mounts(&bound_paths(&self.part.mounts))?;
                let bytes = bytes.unwrap_or(0) + draft.image_bytes();
                draft.commit(&Checkpoint {
                    version: checkpoints::VERSION,
                    container: info.name.clone(),
                    image: info.image.clone(),
                    command: info.command.clone(),
                    created: u64::try_from(clock::real() / 1_000_000_000).unwrap_or(0),
                    processes: saved.pids.len() as u32,
                    bytes,
                    checksum: saved.checksum,
                    clocks: saved.clocks,
                })
            };
            store().map_err(|error| DumpError::Failed(error.failure.message))?;
            if let Purpose::Periodic(mark_files) = purpose {
                mark_files();
            }
            Ok(())
        };
        self.part
            .personality
            .save_checkpoint_with(
                (first.pid, true),
                Target { path: &path, shared: &shared, pre_copy },
                leave_running,
                complete,
            )
            .map_err(|error| match error {
                DumpError::Failed(reason) => refused(ErrorKind::Other, &reason),
                DumpError::Busy(reason) | DumpError::Unsupported(reason) => {
                    refused(ErrorKind::Conflict, &reason)
                }
            })
    }

    /// The mounts that others can use, each with its path on the host.
    ///
    /// A moving container takes its anonymous and replicated volumes along, and must be able to resume.
    fn shared_mounts(&self, is_moving: bool) -> Vec<(PathBuf, PathBuf)> {
        let (options, server) = (self.facts().options, self.files.server());
        let settings = Settings::of(&options).unwrap_or_default();
        let moves_along = |share: &ShareOption| {
            settings.replicated_volumes.contains_key(&share.host)
                || settings
                    .image
                    .iter()
                    .flat_map(|it| &it.anonymous_volumes)
                    .any(|it| share.host.ends_with(it))
        };
        let shares = options
            .shares
            .iter()
            .filter(|it| it.mode != ShareMode::CopyOnWrite && !(is_moving && moves_along(it)));
        let tree = server.as_ref().and_then(|it| it.any_host_tree());
        shares.filter_map(|it| Some((tree?.mount_point(&it.path), it.host.clone()))).collect()
    }

    /// Restores the first program from the checkpoint in `folder`.
    pub(super) fn restore(
        &self,
        folder: &Path,
        spec: &LaunchSpec,
        standard: &[OwnedFd],
    ) -> Result<ProgramRef, Failure> {
        let Checkpoint { checksum, processes, .. } = checkpoints::describe_in(folder)?;
        let locked = self.files.kept().map(|files| checkpoints::locked_folders(folder, files));
        let check = || match locked.iter().flatten().find(|it| it.has_changed()) {
            Some(changed) => Err(DumpError::Failed(format!(
                "it had locked {}, and files in that folder have changed since; add --ignore-changes if the lock does not guard them",
                changed.lock.display()
            ))),
            None => Ok(()),
        };
        let pages = folder.join(checkpoints::PAGES);
        let expected = Expected {
            pages: Some(&pages),
            check: Some(&check),
            processes: Some(processes as usize),
            ignores_cpu: checkpoints::ignores_cpu(folder),
        };
        let image = (&*folder.join(checkpoints::PROCESSES), checksum);
        let restored =
            self.part.personality.restore_checkpoint_with(image, spec, standard, expected);
        let (program, sockets) = restored.map_err(|error| {
            let name = folder.file_name().unwrap_or_default().to_string_lossy();
            let subject = if checkpoints::has_files(folder) {
                format!("checkpoint {name}")
            } else {
                "its processes".into()
            };
            Failure::new(format!("{subject} cannot be restored: {error}"))
        })?;
        self.resume_connections(folder, sockets);
        Ok(program)
    }
}

/// Reads the folder of each locked file. `shares` are paths in the container and on the host.
fn locked_folders(shares: &[(PathBuf, PathBuf)], locked: &BTreeSet<PathBuf>) -> Vec<LockedFolder> {
    let mut folders = BTreeMap::new();
    for file in locked {
        let below =
            shares.iter().filter_map(|(path, host)| Some((file.strip_prefix(path).ok()?, host)));
        if let Some((rest, host)) = below.min_by_key(|(rest, _)| rest.as_os_str().len()) {
            // Without a parent, the file is shared by itself.
            folders.insert(rest.parent().map_or(host.clone(), |it| host.join(it)), file);
        }
    }
    folders.iter().map(|(host, file)| LockedFolder::read(host, file)).collect()
}

/// How far a container's clocks must lead this daemon's, so that a restored process sees no step back.
pub(super) fn clock_lead(kept: Option<&Path>) -> crate::clock_offset::Clocks {
    let checkpoint = kept
        .and_then(checkpoints::being_restored)
        .and_then(|folder| checkpoints::describe_in(&folder).ok());
    let (saved, now) = (checkpoint.map_or((0, 0), |it| it.clocks), crate::clock_offset::now());
    (saved.0.saturating_sub(now.0).max(0), saved.1.saturating_sub(now.1).max(0))
}
