//! Subordinate user and group ids (`subuid(5)`), which give a rootless container more than one user.

use crate::namespace::IdRange;
use crate::process;
use crate::task::TaskStatus;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A container has the ids below this number.
const IDS: u32 = 65_536;
/// Most ranges of one map.
const MAX_RANGES: usize = 5;
/// Where the set-user-id helpers are looked for. Keepers have no `PATH`.
const FOLDERS: [&str; 4] = ["/usr/bin", "/bin", "/usr/local/bin", "/run/wrappers/bin"];

/// The id maps of a rootless container. Id 0 is the caller; the others are its subordinate ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Maps {
    /// The user map.
    pub users: Vec<IdRange>,
    /// The group map.
    pub groups: Vec<IdRange>,
}

/// The maps for the calling user.
///
/// # Errors
/// A sentence that says what is missing and how to get it.
pub fn maps() -> Result<Maps, String> {
    if helper("newuidmap").and(helper("newgidmap")).is_none() {
        return Err("newuidmap is missing; install the package uidmap".into());
    }
    if TaskStatus::read(process::id()).is_ok_and(|status| status.no_new_privileges) {
        return Err("newuidmap cannot work under no_new_privs; start dvs without it".into());
    }
    let (uid, gid) = process::effective_ids();
    let number = uid.to_string();
    let name = user_name(&number).unwrap_or_else(|| number.clone());
    let map = |file: &str, own| {
        let text = crate::text::read(file).unwrap_or_default();
        parse(&text, [&name, &number], own).ok_or_else(|| {
            format!(
                "{file} gives {name} fewer than {} ids; add a line such as {name}:100000:{IDS}",
                IDS - 1
            )
        })
    };
    Ok(Maps { users: map("/etc/subuid", uid)?, groups: map("/etc/subgid", gid)? })
}

/// Writes the maps of a process that is new in its user namespace, through the helpers.
///
/// # Errors
/// A helper's own message.
pub fn write_maps(pid: u32, maps: &Maps) -> io::Result<()> {
    for (name, map) in [("newuidmap", &maps.users), ("newgidmap", &maps.groups)] {
        let numbers = map.iter().flat_map(|range| [range.inside, range.outside, range.count]);
        let output = Command::new(helper(name).ok_or(io::ErrorKind::NotFound)?)
            .args([pid].into_iter().chain(numbers).map(|number| number.to_string()))
            .stdin(Stdio::null())
            .output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
        }
    }
    Ok(())
}

fn helper(name: &str) -> Option<PathBuf> {
    FOLDERS.iter().map(|folder| Path::new(folder).join(name)).find(|path| path.is_file())
}

/// A user from a directory service is not in `/etc/passwd`, and a static binary cannot ask NSS.
fn user_name(uid: &str) -> Option<String> {
    let passwd = crate::text::read("/etc/passwd").unwrap_or_default();
    let line = passwd.lines().find(|line| line.split(':').nth(2) == Some(uid));
    let name = line.and_then(|line| line.split(':').next()).map(str::to_owned);
    name.or_else(|| std::env::var("USER").ok())
}

/// A map of all [`IDS`] ids, if the lines of one of the `owners` have enough.
fn parse(text: &str, owners: [&str; 2], own: u32) -> Option<Vec<IdRange>> {
    let range = |line: &str| {
        let mut fields = line.trim().split(':');
        fields.next().filter(|owner| owners.contains(owner))?;
        let (first, count): (u32, u32) =
            (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        Some(first..first.checked_add(count)?).filter(|range| first > 0 && !range.is_empty())
    };
    let (mut map, mut inside) = (vec![IdRange { inside: 0, outside: own, count: 1 }], 1);
    for range in text.lines().filter_map(range) {
        let overlaps = |it: &IdRange| it.outside < range.end && range.start < it.outside + it.count;
        if inside < IDS && map.len() < MAX_RANGES && !map.iter().any(overlaps) {
            let count = (range.end - range.start).min(IDS - inside);
            map.push(IdRange { inside, outside: range.start, count });
            inside += count;
        }
    }
    (inside == IDS).then_some(map)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_the_name_and_the_number_are_joined() {
        let text =
            "other:1:9\napp:100000:35\r\n1000:100000:35\napp:x:1\napp:1000:1\n1000:300000:99999\n";
        let map = parse(text, ["app", "1000"], 1000).unwrap();
        let map = Vec::from_iter(map.iter().map(|it| (it.inside, it.outside, it.count)));
        assert_eq!(map, [(0, 1000, 1), (1, 100_000, 35), (36, 300_000, 65_500)]);
        assert_eq!(parse("app:100000:1000\napp:4294967295:70000", ["app", "1000"], 1000), None);
    }
}
