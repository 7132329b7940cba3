//! Other limits for a part that runs: written into the cgroups that it has; and who met one.
//!
//! A cgroup is made at the start for what was asked for then (each costs time), so a limit can be
//! changed where there was one; a new kind of limit comes with the next start.

use crate::managing::NewLimits;
use crate::protocol::Failure;
use std::path::Path;

/// Length of a period in which CPU time is measured, microseconds; as the container was started with.
const PERIOD: u64 = 100_000;
/// Least CPU time in a period that the kernel accepts.
const LEAST_QUOTA: u64 = 1_000;
/// The file with the limit of memory (v1, v2).
const MEMORY: [&str; 2] = ["memory.limit_in_bytes", "memory.max"];

/// One limit: its name for people, and the files (v1, v2) with what is written there.
struct Limit {
    option: &'static str,
    files: [(&'static str, String); 2],
}

fn wanted(limits: &NewLimits) -> Vec<Limit> {
    let mut all = Vec::new();
    if let Some(milli) = limits.millicpus {
        let quota = (u64::from(milli) * PERIOD / 1000).max(LEAST_QUOTA);
        all.push(Limit {
            option: "--cpus",
            files: [
                ("cpu.cfs_quota_us", quota.to_string()),
                ("cpu.max", format!("{quota} {PERIOD}")),
            ],
        });
    }
    if let Some(bytes) = limits.memory {
        all.push(Limit { option: "--memory", files: MEMORY.map(|name| (name, bytes.to_string())) });
    }
    if let Some(count) = limits.pids {
        let text = count.to_string();
        // Both versions call it the same.
        all.push(Limit {
            option: "--pids",
            files: [("pids.max", text.clone()), ("pids.max", text)],
        });
    }
    all
}

/// Writes them into a container's cgroups; what has to wait for its next start, a sentence each.
///
/// # Errors
/// The first that the kernel refuses; those before it are written.
pub(crate) fn change(cgroups: &[String], limits: &NewLimits) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    for limit in wanted(limits) {
        let found = cgroups.iter().find_map(|folder| {
            limit.files.iter().find_map(|(name, text)| {
                let path = Path::new(folder).join(name);
                path.exists().then_some((path, text))
            })
        });
        let Some((path, text)) = found else {
            warnings.push(format!(
                "{0}: the container was started without {0}, so it takes effect at its next start",
                limit.option
            ));
            continue;
        };
        std::fs::write(&path, text).map_err(|error| {
            let why = match error.raw_os_error() {
                Some(libc::EBUSY) => "the container uses more than that now; give more".to_owned(),
                _ => format!("{}: {}", path.display(), crate::folders::reason(&error)),
            };
            Failure::new(format!("{}: {why}", limit.option))
        })?;
    }
    Ok(warnings)
}

/// The limit of memory that is in force, bytes.
pub(crate) fn memory(cgroups: &[String]) -> Option<u64> {
    let mut files =
        cgroups.iter().flat_map(|folder| MEMORY.map(|name| Path::new(folder).join(name)));
    files.find_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok())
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
        assert!(warnings[0].contains("--memory") && warnings[0].contains("next start"));
        assert!(change(&[], &NewLimits::default()).unwrap().is_empty());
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
