//! Making, filling, freezing and removing the planned folders.

use super::plan::{Folder, PARENT, Purpose, plan};
use crate::spec::Limits;
use dvs_sys::mount::parse_mountinfo;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How often a folder that is still in use is tried again before it counts as left over: processes
/// leave their cgroup a moment after their parent has seen them die.
const REMOVE_TRIES: u32 = 200;
const REMOVE_PAUSE: Duration = Duration::from_millis(5);
/// How often the common parent is made again.
const PARENT_TRIES: u32 = 16;
/// Most folders that [`sweep`] looks at.
const MAX_SWEPT: usize = 1024;
/// The file of a freezer (v1, v2), and what is in it while programs run.
const THAWED: [(&str, &str); 2] = [("freezer.state", "THAWED"), ("cgroup.freeze", "0")];

/// The cgroups of one container.
#[derive(Debug, Default)]
pub struct Cgroups {
    folders: Vec<Folder>,
    /// What could not be done, one sentence each.
    pub warnings: Vec<String>,
}

impl Cgroups {
    /// Makes the folders for `NAME.PID` of the calling process and sets the limits. What this user may
    /// not do becomes a warning. Without any limit there are no folders: entering a v1 cgroup waits
    /// for all processors (1 to 10 ms), and what a freezer does can be done by signals.
    #[must_use]
    pub fn create(name: &str, limits: &Limits) -> Cgroups {
        if *limits == Limits::default() {
            return Cgroups::default();
        }
        let read = |path: &str| dvs_sys::text::read(path).unwrap_or_default();
        let mounts = parse_mountinfo(&read("/proc/self/mountinfo"));
        let name = format!("{name}.{}", std::process::id());
        let mut cgroups = Cgroups::default();
        let (own, binding) = (read("/proc/self/cgroup"), limits.binding());
        // Under v2 controllers are switched on all or none, and systemd may withhold that of the CPU from users.
        let choices = [*limits, Limits { milli_cpus: binding.milli_cpus, ..*limits }, binding];
        // No folder for the freezer alone: below a cgroup that has refused controllers it may refuse processes, too.
        for tried in choices.into_iter().filter(|tried| *tried != Limits::default()) {
            cgroups.warnings.clear();
            for folder in plan(&mounts, &own, &name, &tried) {
                cgroups.create_folder(folder, &tried);
            }
            if !cgroups.folders.is_empty() {
                break;
            }
        }
        let unified = cgroups.folders.iter().any(|folder| folder.purpose == Purpose::Unified);
        let warned = !cgroups.warnings.is_empty();
        let wanted = [Purpose::Cpu, Purpose::Memory, Purpose::Pids];
        for purpose in wanted.into_iter().filter(|purpose| purpose.is_in(&binding)) {
            if !unified && !warned && !cgroups.folders.iter().any(|f| f.purpose == purpose) {
                cgroups
                    .warnings
                    .push(format!("{}: there is no cgroup controller for it", purpose.loss()));
            }
        }
        cgroups
    }

    fn create_folder(&mut self, folder: Folder, limits: &Limits) {
        // Only what was asked for and what freezes is made: every folder costs time at the start.
        if !folder.purpose.is_in(limits) && folder.freeze(true).is_none() {
            return;
        }
        match fill(&folder) {
            Ok(()) => self.folders.push(folder),
            Err((step, error)) => {
                let _ = std::fs::remove_dir(&folder.path);
                let _ = folder.path.parent().map(std::fs::remove_dir);
                if folder.purpose.is_in(&limits.binding()) && !folder.values.is_empty() {
                    self.warnings.push(format!(
                        "{}: {step}: {error}; see: dvs doctor",
                        folder.purpose.loss()
                    ));
                }
            }
        }
    }

    /// The folders, as text.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        self.folders.iter().map(|folder| folder.path.to_string_lossy().into_owned()).collect()
    }

    /// Moves a process into all of them.
    ///
    /// # Errors
    /// The folder that refused it.
    pub fn add(&self, pid: u32) -> Result<(), (PathBuf, io::Error)> {
        for folder in &self.folders {
            let file = folder.path.join("cgroup.procs");
            write(&file, &pid.to_string()).map_err(|error| (file, error))?;
        }
        Ok(())
    }

    /// Stops everything inside, or lets it go on. Does not wait until everything has stopped: a
    /// process that waits for its file system stops only when it is answered.
    ///
    /// # Errors
    /// errno; `EOPNOTSUPP` without a freezer.
    pub fn freeze(&self, frozen: bool) -> Result<(), i32> {
        let Some((file, text)) = self.folders.iter().find_map(|folder| folder.freeze(frozen))
        else {
            return Err(libc::EOPNOTSUPP);
        };
        write(&file, text).map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
    }
}

fn fill(folder: &Folder) -> Result<(), (String, io::Error)> {
    let parent = folder.path.parent().unwrap_or(&folder.path);
    let mut tries = 0;
    loop {
        match std::fs::create_dir(parent) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err((format!("make {}", parent.display()), error));
            }
            _ => {}
        }
        match std::fs::create_dir(&folder.path) {
            Ok(()) => break,
            // Another container that ended at this moment has removed the common parent.
            Err(error) if error.kind() == io::ErrorKind::NotFound && tries < PARENT_TRIES => {
                tries += 1;
            }
            Err(error) => return Err((format!("make {}", folder.path.display()), error)),
        }
    }
    for (file, text) in &folder.enable {
        write(file, text).map_err(|error| (format!("write {}", file.display()), error))?;
    }
    for (name, text) in &folder.values {
        let file = folder.path.join(name);
        write(&file, text).map_err(|error| (format!("write {}", file.display()), error))?;
    }
    super::swap::follow_memory_limit(&folder.path).map_err(|error| ("limit swap".to_owned(), error))
}

fn write(file: &Path, text: &str) -> io::Result<()> {
    std::fs::OpenOptions::new().write(true).open(file)?.write_all(text.as_bytes())
}

/// The freezer among a container's folders if it is on, and the text that thaws it.
fn frozen(paths: &[String]) -> Option<(PathBuf, &'static str)> {
    let mut files =
        paths.iter().flat_map(|path| THAWED.map(|(name, text)| (Path::new(path).join(name), text)));
    files.find(|(file, text)| std::fs::read_to_string(file).is_ok_and(|now| now.trim() != *text))
}

/// Whether what is in the folders of a container is frozen.
#[must_use]
pub fn is_frozen(paths: &[String]) -> bool {
    frozen(paths).is_some()
}

/// Lets it go on, in the place of a keeper that is gone: under v1 nothing dies while it is frozen.
pub fn thaw(paths: &[String]) {
    if let Some((file, text)) = frozen(paths) {
        let _ = write(&file, text);
    }
}

/// Removes folders of a container and, when they were the last ones, the common parent. What could
/// not be removed, one sentence each. Folders that are gone already are fine.
#[must_use]
pub fn remove(paths: &[String]) -> Vec<String> {
    let mut left = Vec::new();
    for path in paths {
        let path = Path::new(path);
        let mut result = std::fs::remove_dir(path);
        for _ in 0..REMOVE_TRIES {
            match &result {
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                    std::thread::sleep(REMOVE_PAUSE);
                    result = std::fs::remove_dir(path);
                }
                _ => break,
            }
        }
        match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                left.push(format!("cgroup {} cannot be removed: {error}", path.display()));
            }
            _ => {
                // Fails while other containers are there.
                let _ = path.parent().map(std::fs::remove_dir);
            }
        }
    }
    left
}

/// Removes the empty folders of keepers that no longer run (killed together with their daemon).
pub fn sweep() {
    let read = |path: &str| dvs_sys::text::read(path).unwrap_or_default();
    let mounts = parse_mountinfo(&read("/proc/self/mountinfo"));
    let all = Limits { milli_cpus: Some(1), memory: Some(1), pids: Some(1) };
    // A keeper in another pid namespace looks dead, and its folders stay busy.
    let deadline = Instant::now() + REMOVE_PAUSE * REMOVE_TRIES;
    for folder in plan(&mounts, &read("/proc/self/cgroup"), "x", &all) {
        let Some(parent) = folder.path.parent().filter(|parent| parent.ends_with(PARENT)) else {
            continue;
        };
        let Ok(entries) = std::fs::read_dir(parent) else { continue };
        for entry in entries.take(MAX_SWEPT).flatten() {
            let name = entry.file_name();
            let keeper = name.to_str().and_then(|name| name.rsplit_once('.')).map(|(_, pid)| pid);
            let gone = keeper.is_some_and(|pid| {
                // One that is not reaped yet has no program either.
                let program = std::fs::read_link(format!("/proc/{pid}/exe"));
                pid.parse::<u32>().is_ok()
                    && program.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
            });
            if gone && Instant::now() < deadline {
                let _ = remove(&[entry.path().display().to_string()]);
            } else if gone {
                let _ = std::fs::remove_dir(entry.path());
            }
        }
        let _ = std::fs::remove_dir(parent);
    }
}
