//! Other limits for a part that runs: written into the cgroups that it has; and who met one.
//!
//! Each cgroup costs time at the start. So a container that is detached or has any limit gets all of them, and
//! others get none: they are mostly short.

pub(crate) mod share;

use dvs_api::manage::NewLimits;
use dvs_api::protocol::{ContainerOptions, Failure};
use dvs_api::settings::Settings;
use dvs_container::cgroup::plan::{Purpose, settings};
use dvs_container::cgroup::swap;
use dvs_container::spec::Limits;
use std::path::Path;

/// The file with the limit of memory (v1, v2).
const MEMORY: [&str; 2] = ["memory.limit_in_bytes", "memory.max"];

/// Cgroup v1 shows this much memory, and more, where there is no limit.
const NO_LIMIT: u64 = 1 << 62;

/// The limits of a container's options; those that it does not have are [open](Limits::OPEN).
pub(crate) fn or_open(options: &ContainerOptions) -> NewLimits {
    NewLimits {
        millicpus: options.millicpus.or(Some(NewLimits::NO_CPUS)),
        memory: options.memory.or(Some(NewLimits::NO_MEMORY)),
        pids: options.pids.or(Some(NewLimits::NO_PIDS)),
        restart: None,
    }
}

/// Whether a container has a limit of any kind, or a CPU weight.
pub(crate) fn need_cgroups(options: &ContainerOptions) -> bool {
    options.is_limited() || Settings::of(options).is_ok_and(|it| it.resources().need_cgroups())
}

/// Those that a container's parts are made with.
pub(crate) fn at_start(options: &ContainerOptions, detached: bool) -> NewLimits {
    let open = detached && !dvs_sys::features::is_left_out("cgroups");
    if open || need_cgroups(options) { or_open(options) } else { NewLimits::default() }
}

/// Writes them into a container's cgroups; what has no effect, a sentence each.
///
/// # Errors
/// The first that the kernel refuses; those before it are written.
pub(crate) fn change(cgroups: &[String], limits: &NewLimits) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    let NewLimits { millicpus: milli_cpus, memory, pids, .. } = *limits;
    let limits = Limits { milli_cpus, memory, pids: pids.map(u64::from) };
    for setting in settings(&limits) {
        let option = match setting.purpose {
            Purpose::Cpu => "--cpus",
            Purpose::Memory => "--memory",
            _ => "--pids",
        };
        let found = cgroups.iter().find_map(|folder| {
            [&setting.v1, &setting.v2].into_iter().find_map(|(name, text)| {
                let path = Path::new(folder).join(name);
                path.exists().then_some((path, text))
            })
        });
        let Some((path, text)) = found else {
            if setting.purpose.is_in(&limits.binding()) {
                warnings.push(format!(
                    "{option} has no effect now, as the container has no cgroup for it; see: dvs doctor"
                ));
            }
            continue;
        };
        let write = || std::fs::write(&path, text);
        let written = match path.parent().filter(|_| setting.purpose == Purpose::Memory) {
            Some(cgroup) => {
                swap::lift(cgroup).and_then(|()| write().and(swap::follow_memory_limit(cgroup)))
            }
            None => write(),
        };
        written.map_err(|error| {
            let why = match error.raw_os_error() {
                Some(libc::EBUSY) => "the container uses more than that now; give more".to_owned(),
                _ => format!("{}: {}", path.display(), dvs_api::error::reason(&error)),
            };
            Failure::new(format!("{option}: {why}"))
        })?;
    }
    Ok(warnings)
}

/// The limit of memory that is in force, bytes.
pub(crate) fn memory(cgroups: &[String]) -> Option<u64> {
    let mut files =
        cgroups.iter().flat_map(|folder| MEMORY.map(|name| Path::new(folder).join(name)));
    let limit = files.find_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    limit.filter(|bytes| *bytes < NO_LIMIT)
}

/// How many programs the kernel has ended because a container's memory was used up.
pub(crate) fn starved(cgroups: &[String]) -> u64 {
    const FILES: [&str; 2] = ["memory.oom_control", "memory.events"];
    let texts = cgroups.iter().flat_map(|folder| {
        FILES
            .iter()
            .filter_map(move |name| std::fs::read_to_string(Path::new(folder).join(name)).ok())
    });
    texts.map(|text| ended_in(&text)).sum()
}

fn ended_in(text: &str) -> u64 {
    let count = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
    count.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_there_is_written_and_the_rest_is_said() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().to_str().unwrap().to_owned();
        std::fs::write(folder.path().join("cpu.max"), "max").unwrap();
        let limits =
            NewLimits { millicpus: Some(1500), memory: Some(1 << 30), ..NewLimits::default() };
        let warnings = change(&[path], &limits).unwrap();
        let written = std::fs::read_to_string(folder.path().join("cpu.max")).unwrap();
        assert_eq!(written, "150000 100000");
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains("--memory") && warnings[0].contains("no cgroup"));
        assert!(change(&[], &NewLimits::default()).unwrap().is_empty());
        assert!(change(&[], &or_open(&ContainerOptions::default())).unwrap().is_empty());
    }

    #[test]
    fn programs_ended_for_memory_are_counted() {
        let folder = tempfile::tempdir().unwrap();
        let path = [folder.path().to_str().unwrap().to_owned()];
        assert_eq!(starved(&path), 0);
        let events = "low 0\nhigh 0\nmax 12\noom 3\noom_kill 2\noom_group_kill 0\n";
        std::fs::write(folder.path().join("memory.events"), events).unwrap();
        assert_eq!(starved(&path), 2);
        assert_eq!(ended_in("oom_kill_disable 0\nunder_oom 0\noom_kill 5\n"), 5);
        assert_eq!(ended_in("oom_kill x\n"), 0);
    }
}
