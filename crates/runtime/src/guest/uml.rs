//! The uml guest: a User-Mode Linux kernel whose root is the container's tree. The runner is in `dvs-uml`.

use super::{
    Command, Context, Feature, Guest, built_in_runner, find_program, instances, internal, linux,
};
use dvs_api::error::reason;
use dvs_api::protocol::{ContainerOptions, Failure, NetworkOption, ShareMode, ShareOption, Text};
use dvs_api::settings::{Settings, Tmpfs};
use dvs_pm::placement::Policy;
use dvs_store::folders::Folders;
use dvs_store::volumes;
use dvs_sys::flock::flock;
use std::fs::File;
use std::path::{Path, PathBuf};

/// A node-local tmpfs for the guest's memory.
const MEMORY_FOLDER: &str = "/.dvs/memory";
/// Holds the volume of each disk.
const DISK_FOLDER: &str = "/.dvs/disks";
/// The kernel has 16 `ubd` devices.
const MAX_DISKS: usize = 16;
/// Bytes of memory of a guest without a limit.
const DEFAULT_MEMORY: u64 = 512 << 20;
/// Debian's kernel needs this much to boot and run a shell.
const MIN_MEMORY: u64 = 48 << 20;

pub(super) struct Uml;

impl Guest for Uml {
    fn unsupported(&self) -> &'static [(Feature, &'static str)] {
        &[
            (
                Feature::ForeignImage,
                "the kernel needs the host's libraries; share the folder with -v and chroot to it",
            ),
            (
                Feature::HostNetwork,
                "the guest has a network stack of its own; publish ports with -p",
            ),
            (Feature::User, "the command runs as the guest's root; use setpriv or su in it"),
            (Feature::CapDrop, "the command runs as the guest's root; use setpriv in it"),
            (Feature::ShmSize, "the guest has its own /dev/shm; remount it there"),
            (Feature::View, "each instance runs on one node; use --instances"),
            (Feature::Growth, "instances stay where they start; give a fixed number of nodes"),
        ]
    }

    fn configure(
        &self,
        options: &mut ContainerOptions,
        settings: &mut Settings,
    ) -> Result<(), Failure> {
        memory(options, settings, options.nodes.map_or(usize::MAX, usize::from))?;
        if settings.disks.len() > MAX_DISKS {
            return Err(Failure::new(format!("--disk: a guest has at most {MAX_DISKS} disks")));
        }
        if !settings.disks.is_empty() && settings.instances > Some(1) {
            return Err(Failure::new(
                "--disk does not work with --instances: two kernels would corrupt it",
            ));
        }
        for disk in &settings.disks {
            let path = Path::new(DISK_FOLDER).join(&disk.name);
            if options.shares.iter().any(|share| share.path == path) {
                return Err(Failure::new(format!(
                    "--disk {} is given twice; use two names",
                    disk.name
                )));
            }
            let host = volumes::folder(&Folders::of_process().state, &disk.name);
            options.shares.push(ShareOption { host, path, mode: ShareMode::ReadWrite });
        }
        // The kernel maps its memory executable, and checks the free space before it boots.
        let mut tmpfs = Tmpfs::default();
        (tmpfs.path, tmpfs.flags) = (MEMORY_FOLDER.into(), libc::MS_NOSUID | libc::MS_NODEV);
        tmpfs.options.push("size=100%".into());
        settings.sandbox.tmpfs.push(tmpfs);
        Ok(())
    }

    fn runner_files(&self, settings: &Settings) -> Vec<(PathBuf, String)> {
        kernel(settings)
            .map(|it| (it, "kernel".into()))
            .into_iter()
            .chain([built_in_runner()])
            .collect()
    }

    fn launch(&self, mut command: Command, context: &Context<'_>) -> Result<Command, Failure> {
        let Context { options, settings, .. } = context;
        if !context.is_first {
            return Err(Failure::new(
                "dvs exec does not work with --vos uml: the guest runs one command; start it with -dit and use dvs attach",
            ));
        }
        kernel(settings)?;
        linux::keep_tar_working(&mut command, context);
        let mut flags = vec![
            "--kernel=/.dvs/kernel".to_owned(),
            format!("--memory={}", memory(options, settings, context.nodes)?),
            format!("--memory-folder={MEMORY_FOLDER}"),
        ];
        flags.extend(
            settings
                .disks
                .iter()
                .map(|it| format!("--disk={DISK_FOLDER}/{}:{}", it.name, it.bytes)),
        );
        flags.extend((options.network == NetworkOption::Dc).then(|| "--network".into()));
        flags.extend(["--sync-disks".into(), "--".into()]);
        let words = internal("uml").into_iter().chain(flags.into_iter().map(|it| Text(it.into())));
        Ok(instances::replicate(command.prefix(words), context))
    }

    fn missing(&self) -> Option<String> {
        let has_modprobe = Path::new("/sbin/modprobe").exists();
        kernel(&Settings::default()).err().map(|failure| failure.message).or_else(|| {
            (!has_modprobe).then(|| {
                "--vos uml cannot load kernel modules without modprobe: apt-get install kmod".into()
            })
        })
    }
}

/// The kernel's path on the host.
fn kernel(settings: &Settings) -> Result<PathBuf, Failure> {
    match &settings.kernel {
        Some(path) if path.is_file() => Ok(path.clone()),
        Some(path) => Err(Failure::new(format!(
            "--kernel {}: no such file; give a User-Mode Linux kernel",
            path.display()
        ))),
        None => find_program("linux.uml").ok_or_else(|| {
            Failure::new("--vos uml needs a kernel: apt-get install user-mode-linux, or give one with --kernel")
        }),
    }
}

/// The bytes of one guest. A quarter of the container's limit is left to the runner and the host's page tables, and
/// the rest is divided among the instances that may share it.
fn memory(options: &ContainerOptions, settings: &Settings, nodes: usize) -> Result<u64, Failure> {
    let instances = u64::from(settings.instances.unwrap_or(1).max(1));
    let nodes = if options.placement == Policy::Home { 1 } else { nodes.max(1) };
    let per_node = instances.div_ceil(nodes as u64);
    let limits = [
        options.memory.map(|bytes| (bytes / per_node, "--memory")),
        settings.total_memory.map(|bytes| (bytes / instances, "--total-memory")),
    ];
    match limits.into_iter().flatten().min() {
        None => Ok(DEFAULT_MEMORY),
        Some((bytes, _)) if bytes / 4 * 3 >= MIN_MEMORY => Ok(bytes / 4 * 3),
        Some((_, flag)) => Err(Failure::new(format!(
            "{flag} is too small for --vos uml; give at least {}m for each instance",
            (MIN_MEMORY / 3 * 4) >> 20
        ))),
    }
}

/// Keeps other containers off a container's disks. The kernel's own lock reaches no further than the container.
#[derive(Debug, Default)]
pub(crate) struct DiskLocks(Vec<File>);

impl DiskLocks {
    /// Locks the volumes, which must exist.
    pub(crate) fn take(state: &Path, settings: &Settings) -> Result<DiskLocks, Failure> {
        let mut locks = DiskLocks::default();
        // A replicated volume has one user anyway.
        let is_local = |name: &&String| {
            !settings.replicated_volumes.contains_key(&volumes::folder(state, name))
        };
        for name in settings.disks.iter().map(|disk| &disk.name).filter(is_local) {
            let folder = File::open(volumes::folder(state, name))
                .map_err(|error| Failure::new(format!("--disk {name}: {}", reason(&error))))?;
            flock(&folder, libc::LOCK_EX | libc::LOCK_NB).map_err(|_| {
                Failure::new(format!(
                    "--disk {name} is in use by another container; stop that one first"
                ))
            })?;
            locks.0.push(folder);
        }
        Ok(locks)
    }
}

impl Drop for DiskLocks {
    fn drop(&mut self) {
        // Closing is not enough while a forked child holds a copy.
        for folder in &self.0 {
            let _ = flock(folder, libc::LOCK_UN);
        }
    }
}
