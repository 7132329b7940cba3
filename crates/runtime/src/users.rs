//! Users and groups by name, from the container's `/etc/passwd` and `/etc/group`.
//!
//! The files may be hostile: they are read up to a bound, as regular files
//! only, and nothing but numbers and a home's path is taken from them.

use dvs_api::protocol::{Failure, ImageOption};
use dvs_sys::hostfile;
use std::ffi::{CString, OsString};
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Most bytes read of each file.
const MAX_FILE: u64 = 4 << 20;
/// Most supplementary groups (`NGROUPS_MAX` is 65536; a launch message holds fewer).
const MAX_GROUPS: usize = 1024;

/// Who a program runs as, inside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    /// User id.
    pub(crate) uid: u32,
    /// Group id.
    pub(crate) gid: u32,
    /// Supplementary groups, beginning with the primary one.
    pub(crate) groups: Vec<u32>,
    /// Home folder.
    pub(crate) home: PathBuf,
}

/// Resolves `USER[:GROUP]`; nothing: root. The first of the `written` trees that has a file goes before the
/// image, whose highest layer goes before the others.
///
/// # Errors
/// When a name is not known.
pub(crate) fn resolve(
    word: Option<&str>,
    written: &[PathBuf],
    image: &ImageOption,
) -> Result<Identity, Failure> {
    let [passwd, group] = ["/etc/passwd", "/etc/group"].map(|path| {
        // The links that a guest has made would lead into the host.
        let changed = written.iter().find_map(|tree| beneath(&tree.join("root"), Path::new(path)));
        changed.or_else(|| in_image(image, Path::new(path))).and_then(read).unwrap_or_default()
    });
    resolve_in(word.unwrap_or("0"), &passwd, &group)
}

/// Opens an absolute path below `root` (`O_PATH`) without following any link.
fn beneath(root: &Path, path: &Path) -> Option<OwnedFd> {
    let relative =
        CString::new(path.strip_prefix("/").ok()?.as_os_str().as_encoded_bytes()).ok()?;
    hostfile::path_beneath(File::open(root).ok()?.as_fd(), &relative).ok()
}

/// Opens a path of an image. Its symbolic links resolve inside the image, across layers.
fn in_image(image: &ImageOption, path: &Path) -> Option<OwnedFd> {
    let open = |path: &Path| {
        let layers = image.layers().iter().rev().map(PathBuf::as_path);
        layers
            .chain([image.folder().unwrap_or(Path::new("/"))])
            .find_map(|root| beneath(root, path))
    };
    let read_link = |path: &Path| {
        Some(OsString::from_vec(hostfile::read_link(open(path)?.as_fd()).ok()?).into())
    };
    open(&dvs_sys::symlinks::resolve(path, read_link)?)
}

fn resolve_in(word: &str, passwd: &str, group: &str) -> Result<Identity, Failure> {
    let (user, wanted_group) = match word.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (word, None),
    };
    let entry = entries(passwd).find(|entry| entry.matches(user));
    let uid = entry.as_ref().map(|entry| entry.number).or_else(|| user.parse().ok());
    let uid = uid.ok_or_else(|| {
        Failure::new(format!(
            "-u {word}: no user is called {user} in the container's /etc/passwd; give a number"
        ))
    })?;
    let gid = match wanted_group {
        Some(wanted) => {
            let found = entries(group).find(|entry| entry.matches(wanted));
            found.map(|entry| entry.number).or_else(|| wanted.parse().ok()).ok_or_else(|| {
                Failure::new(format!(
                    "-u {word}: no group is called {wanted} in the container's /etc/group; give a number"
                ))
            })?
        }
        None => entry.as_ref().and_then(|entry| entry.field(3)?.parse().ok()).unwrap_or(0),
    };
    let mut groups = match (&entry, wanted_group) {
        (Some(entry), None) => memberships(group, entry.name),
        _ => Vec::new(),
    };
    groups.retain(|other| *other != gid && *other < dvs_fs::config::IDS);
    // Otherwise a set-group-id program could shed the primary group (CVE-2022-36109).
    groups.insert(0, gid);
    groups.truncate(MAX_GROUPS);
    let home = entry.as_ref().and_then(|entry| entry.field(5)).filter(|home| home.starts_with('/'));
    Ok(Identity { uid, gid, groups, home: home.unwrap_or("/").into() })
}

struct Entry<'a> {
    name: &'a str,
    number: u32,
    line: &'a str,
}

impl<'a> Entry<'a> {
    /// A number is never a name, or a guest could have `-u 1000` mean root.
    fn matches(&self, word: &str) -> bool {
        word.parse().map_or(self.name == word, |number: u32| number == self.number)
    }

    fn field(&self, index: usize) -> Option<&'a str> {
        self.line.split(':').nth(index)
    }
}

/// Lines of either file: both begin with name, password, number.
fn entries(text: &str) -> impl Iterator<Item = Entry<'_>> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next().filter(|name| !name.is_empty())?;
        let number = fields.nth(1)?.parse().ok()?;
        Some(Entry { name, number, line })
    })
}

fn memberships(group: &str, user: &str) -> Vec<u32> {
    entries(group)
        .filter(|entry| {
            entry.field(3).is_some_and(|members| members.split(',').any(|name| name == user))
        })
        .map(|entry| entry.number)
        .collect()
}

fn read(path: OwnedFd) -> Option<String> {
    // A FIFO would be waited for.
    hostfile::status(path.as_fd()).ok().filter(|it| it.mode & libc::S_IFMT == libc::S_IFREG)?;
    let file = File::from(hostfile::reopen(path.as_fd(), libc::O_RDONLY).ok()?);
    let mut bytes = Vec::with_capacity(4096);
    file.take(MAX_FILE).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nuser:x:1000:1000::/home/user:/bin/sh\nbad\n";
    const GROUP: &str = "root:x:0:\nuser:x:1000:\naudio:x:29:user,other\nvideo:x:44:other\n";

    fn resolve(word: &str) -> Result<Identity, Failure> {
        resolve_in(word, PASSWD, GROUP)
    }

    #[test]
    fn names_and_numbers_are_found() {
        let user = resolve("user").unwrap();
        assert_eq!((user.uid, user.gid, user.groups.as_slice()), (1000, 1000, &[1000, 29][..]));
        assert_eq!(user.home, Path::new("/home/user"));
        assert_eq!(resolve("1000").unwrap(), user);
        let mixed = resolve("user:video").unwrap();
        assert_eq!((mixed.uid, mixed.gid, mixed.groups), (1000, 44, vec![44]));
        let unknown = resolve("4711:4712").unwrap();
        assert_eq!((unknown.uid, unknown.gid, unknown.home.to_str()), (4711, 4712, Some("/")));
        assert_eq!(resolve("0").unwrap().home, Path::new("/root"));
        assert_eq!(resolve_in("1000", "1000:x:0:0::/:", "").unwrap().uid, 1000);
    }

    #[test]
    fn a_guests_own_file_counts_and_its_links_do_not() {
        let tree = tempfile::tempdir().unwrap();
        let (etc, elsewhere) = (tree.path().join("root/etc"), tree.path().join("host"));
        let found = || super::resolve(Some("added-one"), &[tree.path().into()], &ImageOption::Host);
        std::fs::create_dir_all(&etc).unwrap();
        std::fs::write(etc.join("passwd"), "added-one:x:77:77::/:\n").unwrap();
        assert_eq!(found().unwrap().uid, 77);
        std::fs::rename(&etc, &elsewhere).unwrap();
        std::os::unix::fs::symlink(&elsewhere, &etc).unwrap();
        assert!(found().is_err());
    }

    #[test]
    fn unknown_names_are_said() {
        assert!(resolve("nobody-here").unwrap_err().message.contains("nobody-here"));
        assert!(resolve("user:nogroup-here").unwrap_err().message.contains("nogroup-here"));
        assert!(resolve_in("root", "", "").is_err());
        assert_eq!(resolve_in("0", "", "").unwrap().home, Path::new("/"));
    }
}
