//! The tar streams of `dvs cp`, made from files of this machine and turned into them.
//!
//! What comes out of a container was written by a guest: only plain files, folders and links are taken from
//! it, without set-id bits, and nothing outside the target is written or linked to.

use super::beneath::Base;
use crate::failure::{Failure, print_warning};
use dvs_api::error::reason;
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

/// Where a source comes to lie.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    /// Its path.
    pub(super) path: PathBuf,
    /// That is a folder which takes the source's content, and otherwise stays as it is.
    pub(super) merged: bool,
}

/// Takes the entries of a stream whose first one is called `first`. `place` is told whether that is a folder, and answers
/// a path in `base`.
///
/// # Errors
/// For an entry that was not asked for, or cannot be written.
pub(super) fn unpack(
    mut from: impl Read,
    first: &Path,
    base: &Base,
    place: impl Fn(bool) -> Result<Place, Failure>,
) -> Result<(), Failure> {
    let broken = |error| Failure::new(format!("the container's tar stream: {}", reason(&error)));
    let mut archive = tar::Archive::new(&mut from);
    let mut top: Option<(Place, bool)> = None;
    let mut open = OpenFolders(Vec::new(), base);
    for entry in archive.entries().map_err(broken)? {
        let mut entry = entry.map_err(broken)?;
        let name = entry.path().map_err(broken)?.into_owned();
        // As old archives mark a folder; the library would make that by its path.
        let has_slash = entry.path_bytes().ends_with(b"/");
        let kind = if has_slash { tar::EntryType::Directory } else { entry.header().entry_type() };
        let unasked = || {
            Failure::new(format!("the container sent {}, which was not requested", name.display()))
        };
        let rest = below(&name, first).ok_or_else(unasked)?;
        // The source itself comes first, and only a folder has more.
        let (path, root) = match (&top, rest.as_os_str().is_empty()) {
            (None, true) if !kind.is_hard_link() => {
                let (place, _) = top.insert((place(kind.is_dir())?, kind.is_dir()));
                if place.merged {
                    continue;
                }
                (place.path.clone(), None)
            }
            (Some((place, true)), false) => (place.path.join(rest), Some(&place.path)),
            _ => return Err(unasked()),
        };
        let failed = |error| Failure::new(format!("{}: {}", path.display(), reason(&error)));
        let is_file = kind.is_file() || kind.is_gnu_sparse() || kind.is_contiguous();
        if !(is_file || kind.is_dir() || kind.is_symlink() || kind.is_hard_link()) {
            warn_left_out(&name);
            continue;
        }
        let at = base.reach(&path).map_err(failed)?;
        open.leave_for(&path);
        // What lies there is replaced, and a link is not written through.
        if fs::symlink_metadata(&at).is_ok_and(|found| !found.is_dir()) {
            fs::remove_file(&at).map_err(failed)?;
        }
        if kind.is_dir() {
            entry.header().mode().and_then(|mode| open.enter(&path, mode)).map_err(failed)?;
        } else if let Some(root) = root.filter(|_| kind.is_hard_link()) {
            let other = entry.link_name().map_err(broken)?.unwrap_or_default();
            let other = below(&other, first).ok_or_else(unasked)?;
            base.reach(&root.join(other))
                .and_then(|other| fs::hard_link(&other, &at))
                .map_err(failed)?;
        } else {
            entry.unpack(&at).map_err(|error| failed(innermost(&error)))?;
        }
    }
    // A tar fills its last block, and fails if nobody reads that.
    io::copy(&mut from, &mut io::sink()).map(drop).map_err(broken)
}

pub(super) fn warn_left_out(name: &Path) {
    print_warning(&format!("{} is skipped: it is not a file, folder or link", name.display()));
}

/// What follows `first` in a name, if that is plain names only.
fn below<'a>(name: &'a Path, first: &Path) -> Option<&'a Path> {
    // The content of a folder is named with or without `./`.
    let rest = name.strip_prefix(first).ok().or((first == Path::new(".")).then_some(name))?;
    rest.components().all(|part| matches!(part, Component::Normal(_))).then_some(rest)
}

/// The library wraps the system's reason in a sentence with the path that it was given.
pub(super) fn innermost(error: &io::Error) -> io::Error {
    let causes = std::iter::successors(Some::<&dyn std::error::Error>(error), |it| it.source());
    io::Error::other(causes.last().unwrap_or(error).to_string())
}

/// The folders around the current entry, outermost first, with their modes. They get those when they are
/// left, because a mode may forbid filling them.
struct OpenFolders<'a>(Vec<(PathBuf, u32)>, &'a Base);

impl OpenFolders<'_> {
    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        fs::set_permissions(self.1.folder(path)?, Permissions::from_mode(mode))
    }

    fn enter(&mut self, path: &Path, mode: u32) -> io::Result<()> {
        if self.1.folder(path).is_err() {
            fs::create_dir(self.1.reach(path)?)?;
        }
        let mode = mode & 0o1777;
        // Somebody else's folder takes files all the same, and keeps its mode.
        if self.set_mode(path, mode | 0o700).is_ok() {
            self.0.push((path.to_owned(), mode));
        }
        Ok(())
    }

    fn leave_for(&mut self, next: &Path) {
        let is_left = |(path, _): &mut (PathBuf, u32)| {
            !next.parent().is_some_and(|parent| parent.starts_with(path))
        };
        while let Some((path, mode)) = self.0.pop_if(is_left) {
            if let Err(error) = self.set_mode(&path, mode) {
                print_warning(&format!("the mode of {}: {}", path.display(), reason(&error)));
            }
        }
    }
}

impl Drop for OpenFolders<'_> {
    fn drop(&mut self) {
        self.leave_for(Path::new(""));
    }
}

/// Writes a stream that, unpacked at the root, puts `source` at its place. No link is followed.
///
/// # Errors
/// When a file cannot be read, or nobody reads the stream.
pub(super) fn pack(to: impl Write, source: &Path, base: &Base, place: &Place) -> io::Result<()> {
    pack_except(to, (source, base), place, &[])
}

/// The same without the content of some folders.
pub(super) fn pack_except(
    to: impl Write,
    (source, base): (&Path, &Base),
    place: &Place,
    hollow: &[&Path],
) -> io::Result<()> {
    let mut archive = tar::Builder::new(to);
    archive.follow_symlinks(false);
    let top = place.path.strip_prefix("/").unwrap_or(&place.path);
    let mut todo = vec![(source.to_owned(), top.to_owned())];
    let mut first_names: BTreeMap<(u64, u64), PathBuf> = BTreeMap::new();
    while let Some((path, name)) = todo.pop() {
        let at = base.reach(&path)?;
        let found = fs::symlink_metadata(&at)?;
        let mut header = header_of(&found);
        header.set_size(0);
        if found.is_dir() {
            for entry in
                fs::read_dir(base.folder(&path)?)?.take_while(|_| !hollow.contains(&&*path))
            {
                let entry = entry?;
                todo.push((path.join(entry.file_name()), name.join(entry.file_name())));
            }
            if !(place.merged && name == top) {
                archive.append_data(&mut header, name.join(""), io::empty())?;
            }
        } else if found.file_type().is_fifo() {
            archive.append_data(&mut header, &name, io::empty())?;
        } else if !found.is_file() && !found.is_symlink() {
            warn_left_out(&path);
        } else if let Some(first) = first_names.get(&(found.dev(), found.ino())) {
            header.set_entry_type(tar::EntryType::Link);
            archive.append_link(&mut header, &name, first)?;
        } else {
            if found.is_symlink() {
                archive.append_link(&mut header, &name, fs::read_link(&at)?)?;
            } else {
                let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
                let file = fs::File::options().read(true).custom_flags(flags).open(&at)?;
                pack_file(&mut archive, file, &path, &name)?;
            }
            if found.nlink() > 1 {
                first_names.insert((found.dev(), found.ino()), name);
            }
        }
    }
    archive.into_inner()?.flush()
}

fn header_of(found: &fs::Metadata) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_metadata(found);
    // The library does not extend the sign of a time before 1970.
    if found.mtime() < 0 {
        header.as_old_mut().mtime[..4].fill(0xff);
    }
    header
}

/// Other bytes than its header announces would be taken for the next entries. So a file that grows is packed as long
/// as it was, and one that shrinks ends the stream.
fn pack_file(
    archive: &mut tar::Builder<impl Write>,
    mut file: fs::File,
    path: &Path,
    name: &Path,
) -> io::Result<()> {
    let found = file.metadata()?;
    let is_whole =
        if dvs_sys::pipe::seek(&file, 0, libc::SEEK_HOLE).is_ok_and(|hole| hole < found.len()) {
            // The library leaves the holes out.
            file.rewind()?;
            archive.append_file(name, &mut file)?;
            file.metadata()?.len() >= found.len()
        } else {
            file.rewind()?;
            let (mut header, mut content) = (header_of(&found), file.take(found.len()));
            archive.append_data(&mut header, name, &mut content)?;
            content.limit() == 0
        };
    is_whole.then_some(()).ok_or_else(|| {
        io::Error::other(format!("{} has become shorter while it was copied", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tar::EntryType::{self, Char, Directory, Link, Regular, Symlink};

    /// Unpacks entries (name, kind, what it links to) as a hostile guest writes them.
    fn take(entries: &[(&str, EntryType, &str)], to: &Path) -> Result<(), Failure> {
        take_from(stream(entries).as_slice(), to)
    }

    fn take_from(from: impl Read, to: &Path) -> Result<(), Failure> {
        let base = Base::of(to, false).unwrap();
        unpack(from, Path::new("src"), &base, |_| Ok(Place { path: to.into(), merged: false }))
    }

    fn stream(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, kind, link) in entries {
            let mut header = tar::Header::new_gnu();
            header.as_mut_bytes()[..path.len()].copy_from_slice(path.as_bytes());
            header.set_link_name_literal(link).unwrap();
            header.set_entry_type(*kind);
            header.set_mode(0o6755);
            header.set_size(0);
            header.set_cksum();
            builder.append(&header, io::empty()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn hostile_streams_do_not_lead_out() {
        let root = tempfile::tempdir().unwrap();
        let (to, outside) = (root.path().join("to"), root.path().join("outside"));
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("secret"), "").unwrap();
        let out = outside.to_str().unwrap();
        let secret = format!("{out}/secret");
        let (folder, link) = (("src/", Directory, ""), ("src/link", Symlink, out));
        for (entries, told) in [
            (&[("src", Symlink, out), ("src/x", Regular, "")][..], "not requested"),
            // The link that the stream before has left is replaced.
            (&[folder, ("src/x", Regular, ""), ("src/../outside/x", Regular, "")], "not requested"),
            (&[("src", Link, &secret)], "not requested"),
            (&[folder, ("src", Symlink, out)], "not requested"),
            (&[folder, ("/etc/x", Regular, "")], "not requested"),
            (&[folder, ("other", Regular, "")], "not requested"),
            (&[folder, link, ("src/link/x", Regular, "")], "not a folder"),
            (&[folder, ("src/hard", Link, &secret)], "not requested"),
            (&[folder, ("src/hard", Link, "src/../outside/secret")], "not requested"),
            (&[folder, link, ("src/hard", Link, "src/link/secret")], "not a folder"),
        ] {
            let failure = take(entries, &to).unwrap_err();
            assert!(failure.message.contains(told), "{entries:?}: {failure}");
            assert_eq!(fs::read_dir(&outside).unwrap().count(), 1, "{entries:?}");
            assert_eq!(fs::metadata(&secret).unwrap().nlink(), 1, "{entries:?}");
        }
        take(&[folder, ("src/link", Regular, ""), ("src/dev", Char, "")], &to).unwrap();
        let metadata = to.join("link").symlink_metadata().unwrap();
        assert!(metadata.is_file(), "the link was replaced, not written through");
        assert_eq!((metadata.mode() | to.metadata().unwrap().mode()) & 0o7000, 0, "no set-id");
        assert!(!to.join("dev").exists());
    }

    #[test]
    fn what_is_packed_is_unpacked() {
        let root = tempfile::tempdir().unwrap();
        let (source, copy) = (root.path().join("src"), root.path().join("copy"));
        fs::create_dir_all(source.join("a/b")).unwrap();
        fs::write(source.join("a/b/file"), "text").unwrap();
        fs::hard_link(source.join("a/b/file"), source.join("hard")).unwrap();
        std::os::unix::fs::symlink("b/file", source.join("a/link")).unwrap();
        let set = |path: PathBuf, mode| fs::set_permissions(path, Permissions::from_mode(mode));
        set(source.clone(), 0o700).and(set(source.join("a/b"), 0o550)).unwrap();
        let mut bytes = Vec::new();
        pack(
            &mut bytes,
            &source,
            &Base::of(&source, true).unwrap(),
            &Place { path: "/src".into(), merged: false },
        )
        .unwrap();
        take_from(bytes.as_slice(), &copy).unwrap();
        let of = |name: &str| copy.join(name).symlink_metadata().unwrap();
        let modes = [of(".").mode() & 0o777, of("a/b").mode() & 0o777];
        // Or an ordinary user could not remove them.
        set(source.join("a/b"), 0o700).and(set(copy.join("a/b"), 0o700)).unwrap();
        assert_eq!(modes, [0o700, 0o550]);
        assert_eq!(fs::read_to_string(copy.join("a/link")).unwrap(), "text");
        assert!(of("a/link").is_symlink());
        assert_eq!(of("hard").ino(), of("a/b/file").ino());
    }

    #[test]
    fn a_file_that_changes_its_length_does_not_derail_the_stream() {
        const LENGTH: u64 = 1 << 20;
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("file");
        let base = Base::of(&path, false).unwrap();
        for length in [2 * LENGTH, LENGTH / 2] {
            fs::write(&path, vec![1; LENGTH as usize]).unwrap();
            let (mut reader, writer) = io::pipe().unwrap();
            std::thread::scope(|scope| {
                let packing = scope.spawn(|| {
                    pack(writer, &path, &base, &Place { path: "/file".into(), merged: false })
                });
                reader.read_exact(&mut [0; 512]).unwrap();
                fs::File::options().write(true).open(&path).unwrap().set_len(length).unwrap();
                let rest = io::copy(&mut reader, &mut io::sink()).unwrap();
                // Two blocks end a stream.
                assert_eq!(rest, length.min(LENGTH) + 1024);
                assert_eq!(packing.join().unwrap().is_ok(), length > LENGTH);
            });
        }
    }

    #[test]
    fn a_target_that_is_swapped_for_a_link_meanwhile_does_not_lead_out() {
        struct Swap<'a>(&'a Path);
        impl Read for Swap<'_> {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                fs::remove_dir(self.0)?;
                std::os::unix::fs::symlink("outside", self.0).map(|()| 0)
            }
        }
        let root = tempfile::tempdir().unwrap();
        let (to, outside) = (root.path().join("to"), root.path().join("outside"));
        fs::create_dir(&outside).unwrap();
        fs::set_permissions(&outside, Permissions::from_mode(0o700)).unwrap();
        let bytes = stream(&[("src/", Directory, ""), ("src/x", Regular, "")]);
        let failure =
            take_from(bytes[..512].chain(Swap(&to)).chain(&bytes[512..]), &to).unwrap_err();
        assert!(failure.message.contains("not a folder"), "{failure}");
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
        assert_eq!(outside.metadata().unwrap().mode() & 0o777, 0o700);
    }
}
