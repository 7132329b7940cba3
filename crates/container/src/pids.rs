//! Which processes are in a container, and what they are called inside.
//!
//! Every process of a container descends from its pid 1 (also after its parent has died) or from the
//! launcher, so the parents in `/proc` tell; links to namespaces, which ordinary users may not read
//! of non-dumpable processes, are not needed.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;

/// Most generations between a process and the root of its container.
const MAX_DEPTH: usize = 4096;

/// What `/proc/PID/status` says about a process.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    parent: u32,
    /// Its pid in every namespace that contains it, the outermost first.
    pids: Vec<u32>,
    /// The same of its process group.
    groups: Vec<u32>,
}

/// The processes of the container of this pid 1 and launcher: (pid outside, pid inside), sorted.
/// Processes of nested namespaces are included with their pid in this one; the launcher's helpers and placeholders,
/// which stay in its process group, are not.
///
/// # Errors
/// What reading `/proc` says.
pub fn of_container(init: u32, launcher: u32) -> io::Result<Vec<(u32, u32)>> {
    Ok(select(&all()?, init, launcher))
}

/// The same for lists and statistics. It reads only the container's own processes, if their tree holds still.
#[must_use]
pub fn for_listing(init: u32, launcher: u32) -> Vec<(u32, u32)> {
    let walk = || BTreeSet::from_iter(dvs_sys::task::descendants(vec![init, launcher]));
    let entry =
        |pid: &u32| Some((*pid, parse(&dvs_sys::text::read(format!("/proc/{pid}/status")).ok()?)?));
    let tree = walk();
    let table = tree.iter().filter_map(entry).collect();
    // A walk can skip a process while another exits, and finds no children on a kernel without CONFIG_PROC_CHILDREN.
    if tree.len() > 2 && tree == walk() {
        select(&table, init, launcher)
    } else {
        of_container(init, launcher).unwrap_or_default()
    }
}

/// `kill(2)` in that container's pids, but from outside: the sender shows as 0.
pub(crate) fn signal(init: u32, launcher: u32, target: i32, signal: i32) -> Result<(), i32> {
    // The kernel shields it from signals of its own namespace alone.
    if target == 1 {
        return Err(libc::EAGAIN);
    }
    let table = all().map_err(|_| libc::EAGAIN)?;
    let sent = outside(&table, init, launcher, target)
        .into_iter()
        .map(|target| dvs_sys::process::kill(target, signal).map_err(|error| error.errno));
    sent.reduce(Result::or).unwrap_or(Err(libc::ESRCH))
}

/// What a target of `kill(2)` is called outside.
fn outside(table: &HashMap<u32, Entry>, init: u32, launcher: u32, target: i32) -> BTreeSet<i32> {
    let translate = |(host_pid, pid): (u32, u32)| {
        if target >= -1 {
            return (pid != 1 && [-1, pid.cast_signed()].contains(&target))
                .then_some(host_pid.cast_signed());
        }
        let groups = &table.get(&host_pid)?.groups;
        let inner = *groups.get(table.get(&init)?.pids.len() - 1)?;
        groups
            .first()
            .filter(|outer| inner == target.unsigned_abs() && **outer > 1)
            .map(|outer| -outer.cast_signed())
    };
    select(table, init, launcher).into_iter().filter_map(translate).collect()
}

fn all() -> io::Result<HashMap<u32, Entry>> {
    let mut table = HashMap::new();
    for entry in std::fs::read_dir("/proc")? {
        let Ok(entry) = entry else { continue };
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        // Gone between listing and reading: not there.
        let Ok(status) = dvs_sys::text::read(entry.path().join("status")) else { continue };
        if let Some(entry) = parse(&status) {
            table.insert(pid, entry);
        }
    }
    Ok(table)
}

fn select(table: &HashMap<u32, Entry>, init: u32, launcher: u32) -> Vec<(u32, u32)> {
    let Some(depth) = table.get(&init).map(|entry| entry.pids.len()) else { return Vec::new() };
    let belongs = |pid: u32| {
        let mut pid = pid;
        for _ in 0..MAX_DEPTH {
            if pid == init {
                return true;
            }
            match table.get(&pid) {
                Some(entry) if entry.parent == launcher => return true,
                Some(entry) if entry.parent != 0 => pid = entry.parent,
                _ => return false,
            }
        }
        false
    };
    let mut found: Vec<(u32, u32)> = table
        .iter()
        .filter(|(pid, entry)| **pid == init || entry.groups.get(depth - 1) != Some(&0))
        .filter_map(|(pid, entry)| Some((*pid, *entry.pids.get(depth - 1)?)))
        .filter(|(pid, _)| belongs(*pid))
        .collect();
    found.sort_unstable();
    found
}

/// Whether a process of a container (its pid outside) is still in the launcher's process group, which no program can
/// join: pid 1, a helper or a placeholder.
#[must_use]
pub fn is_helper(process: u32) -> bool {
    dvs_sys::task::TaskStatus::read(process).is_ok_and(|status| status.ns_group.get(1) == Some(&0))
}

/// A process's pid in every namespace that contains it, the outermost (seen from here) first.
///
/// # Errors
/// What reading its status says; `InvalidData` for an odd one.
pub fn pids_of(pid: u32) -> io::Result<Vec<u32>> {
    let status = dvs_sys::text::read(Path::new("/proc").join(pid.to_string()).join("status"))?;
    let entry = parse(&status).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
    Ok(entry.pids)
}

fn parse(status: &str) -> Option<Entry> {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let numbers = |name: &str| -> Option<Vec<u32>> {
        field(name)?.split_whitespace().map(str::parse).collect::<Result<_, _>>().ok()
    };
    let (pids, groups) = (numbers("NSpid:")?, numbers("NSpgid:").unwrap_or_default());
    let parent = field("PPid:")?.trim().parse().ok()?;
    (!pids.is_empty()).then_some(Entry { parent, pids, groups })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_read() {
        let entry = parse("Name:\tx\nPPid:\t7\nNSpid:\t4000\t12\nNSpgid:\t7\t0\n").unwrap();
        assert_eq!(entry, Entry { parent: 7, pids: vec![4000, 12], groups: vec![7, 0] });
        assert_eq!(parse("Name:\tx\nPPid:\t7\n"), None);
        assert_eq!(parse("PPid:\t7\nNSpid:\t\n"), None);
        assert_eq!(parse("PPid:\t7\nNSpid:\t4 x\n"), None);
        assert_eq!(pids_of(std::process::id()).unwrap().first(), Some(&std::process::id()));
    }

    #[test]
    fn two_containers_are_told_apart() {
        let entry =
            |parent, pids: &[u32]| Entry { parent, pids: pids.to_vec(), groups: pids.to_vec() };
        let table = HashMap::from([
            (10, entry(1, &[10])),                                      // launcher
            (11, entry(10, &[11, 1])),                                  // pid 1
            (12, entry(10, &[12, 50])),                                 // launched
            (13, entry(12, &[13, 51])),                                 // its child
            (14, entry(13, &[14, 52, 1])),                              // nested namespace
            (15, entry(11, &[15, 53])),                                 // orphan
            (16, Entry { groups: vec![9, 0], ..entry(10, &[16, 54]) }), // placeholder
            (20, entry(1, &[20])),                                      // another launcher
            (21, entry(20, &[21, 1])),
            (22, entry(20, &[22, 50])),
        ]);
        let expected = vec![(11, 1), (12, 50), (13, 51), (14, 52), (15, 53)];
        assert_eq!(select(&table, 11, 10), expected);
        assert_eq!(select(&table, 21, 20), vec![(21, 1), (22, 50)]);
        assert_eq!(select(&table, 99, 98), vec![]);
        for (target, meant) in
            [(50, &[12][..]), (-50, &[-12]), (-1, &[12, 13, 14, 15]), (0, &[]), (1, &[]), (-9, &[])]
        {
            assert_eq!(Vec::from_iter(outside(&table, 11, 10, target)), meant, "{target}");
        }
    }
}
