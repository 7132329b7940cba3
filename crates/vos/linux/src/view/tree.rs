//! The names of the view's file system, and its node ids. Pure.
//!
//! An id says all about its object, so there is no table, and nothing to be forgotten.

use dvs_container::view::{ENTRIES, Kind, Object, Part, STANDING, entry, number};

/// Bits of an id: which [`Part`], its entry, its number, the pid (`PID_MAX_LIMIT` is 2²²).
const PART: u32 = 2;
const ENTRY: u32 = 6;
const NUMBER: u32 = 32;
const PID: u32 = 23;
const _: () = assert!(ENTRIES.len() < 1 << ENTRY);

/// The id of an object; never the root's, since no pid is 0.
pub(super) fn id(object: Object) -> u64 {
    let (part, number, entry) = match object.part {
        Part::Process(entry) => (0, 0, entry),
        Part::Thread(thread, entry) => (1, thread, entry),
        Part::Descriptor(number) => (2, number, None),
        Part::Information(number) => (3, number, None),
    };
    let entry = entry.map_or(0, |entry| u64::from(entry) + 1);
    ((u64::from(object.pid) << NUMBER | u64::from(number)) << ENTRY | entry) << PART | part
}

/// The object of an id; `None`: the root.
pub(super) fn object(id: u64) -> Option<Object> {
    let entry = ((id >> PART) as u8 % (1 << ENTRY)).checked_sub(1);
    let number = (id >> (PART + ENTRY)) as u32;
    let pid = (id >> (PART + ENTRY + NUMBER)) as u32;
    let part = match id % (1 << PART) {
        0 => Part::Process(entry),
        1 => Part::Thread(number, entry),
        2 => Part::Descriptor(number),
        _ => Part::Information(number),
    };
    (pid != 0).then_some(Object { pid, part })
}

/// What the root has under a name: `PID`, or `PID.NAME` for the files of [`STANDING`].
pub(super) fn in_root(name: &[u8]) -> Option<Object> {
    let mut halves = name.splitn(2, |byte| *byte == b'.');
    let pid = number(halves.next()?).filter(|pid| (1..1 << PID).contains(pid))?;
    match halves.next() {
        None => Some(Object::folder(pid)),
        Some(file) if STANDING.iter().any(|it| it.as_bytes() == file) => Object::named(pid, file),
        Some(_) => None,
    }
}

/// What a folder may have under a name.
pub(super) fn child(folder: Object, name: &[u8]) -> Option<Object> {
    let part = match (folder.part, folder.name()) {
        (Part::Process(None), _) if name != b"children" => Part::Process(Some(entry(name)?)),
        (Part::Thread(thread, None), _) if name != b"task" => {
            Part::Thread(thread, Some(entry(name)?))
        }
        (Part::Process(_), Some("task")) => Part::Thread(number(name)?, None),
        (Part::Process(_), Some("fd")) => Part::Descriptor(number(name)?),
        (Part::Process(_), Some("fdinfo")) => Part::Information(number(name)?),
        _ => return None,
    };
    Some(Object { part, ..folder })
}

/// The names of the folder of a process or thread; `None`: its names are numbers, which its node knows.
pub(super) fn names(folder: Object) -> Option<Vec<Vec<u8>>> {
    let all = ENTRIES.iter().map(|(name, _)| name.as_bytes().to_vec());
    let has_them = matches!(folder.part, Part::Process(None) | Part::Thread(_, None));
    has_them.then(|| all.filter(|name| child(folder, name).is_some()).collect())
}

/// The text of a link that is the view's own.
pub(super) fn own_link(object: Object) -> Option<String> {
    let name = object.name()?;
    match (object.part, object.kind()?) {
        (_, Kind::Common) => Some(format!("/proc/self/{name}")),
        // Threads nearly always share their descriptors.
        (Part::Thread(..), Kind::Folder) => Some(format!("../../{name}")),
        _ => None,
    }
}

/// Type and permissions, as far as they are known without asking.
pub(super) fn mode(object: Object) -> u32 {
    match object.kind() {
        _ if own_link(object).is_some() => libc::S_IFLNK | 0o777,
        Some(Kind::Link) => libc::S_IFLNK | 0o777,
        Some(Kind::Folder) => libc::S_IFDIR | 0o555,
        _ => libc::S_IFREG | 0o444,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walk(path: &str) -> Option<Object> {
        let mut names = path.split('/').map(str::as_bytes);
        let first = in_root(names.next()?)?;
        names.try_fold(first, child)
    }

    #[test]
    fn every_object_has_an_id_of_its_own() {
        let paths = ["1", "4194304/wchan", "9/task/9", "9/task/4194304/attr", "9/fd/4294967295"];
        for path in paths.into_iter().chain(["9/fd", "9/fd/0", "9/fdinfo/0", "9/task/9/children"]) {
            let found = walk(path).unwrap();
            assert_eq!(found.path().trim_end_matches("/."), path);
            assert_eq!(object(id(found)), Some(found));
        }
        assert_eq!(object(dvs_sys::fuse::abi::ROOT_ID), None);
        assert_eq!(walk("9.stat"), walk("9/stat"));
    }

    #[test]
    fn other_names_do_not_exist() {
        let beyond = ["9/stat/stat", "9/task/9/task", "9/task/9/fd/0", "9/fd/x", "9/children"];
        for path in ["0", "8388608", "self", "9.environ", "9/mem"].into_iter().chain(beyond) {
            assert_eq!(walk(path), None, "{path}");
        }
    }
}
