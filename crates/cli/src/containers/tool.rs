//! `dvs internal tool`: packs, unpacks and describes files inside a container, for `dvs cp` and the Docker API.
//!
//! It runs as the container's root and sees only the container's files.

use super::archive::{self, Place};
use super::beneath::Base;
use dvs_api::error::reason;
use dvs_engine::files::{FileStatus, Owner, UnpackOptions};
use std::ffi::{CString, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path};
use std::time::{Duration, UNIX_EPOCH};

const BUFFER: usize = 256 << 10;
/// The files in these folders do not have the sizes that they report.
const VIRTUAL: [&str; 2] = ["/proc", "/sys"];

/// Notes whether a stream was read to its end.
struct Input<R>(R, bool);

impl<R: Read> Read for Input<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|length| self.1 |= *length == 0 && !buffer.is_empty())
    }
}

/// Runs one command line, and returns its exit code.
pub(crate) fn run(words: &[OsString]) -> u8 {
    let bytes: Vec<&[u8]> = words.iter().map(|it| it.as_bytes()).collect();
    let path = |bytes| Path::new(std::ffi::OsStr::from_bytes(bytes));
    let done = match bytes[..] {
        [b"test", b"-e", at] => return u8::from(!path(at).exists()),
        [b"test", b"-d", at] => return u8::from(!path(at).is_dir()),
        [b"test", b"-L", at] => return u8::from(!path(at).is_symlink()),
        [b"tar", b"-c", b"-f", b"-", b"-C", folder, b"--", name] => {
            pack(path(folder), path(name), false)
        }
        [b"tar", b"-c", b"-h", b"-f", b"-", b"-C", folder, b"--", name] => {
            pack(path(folder), path(name), true)
        }
        [b"tar", b"-x", b"-f", b"-", b"--no-same-owner", b"-C", folder] => {
            unpack(path(folder), UnpackOptions { owner: Owner::Root, folders_replace_files: true })
        }
        [b"unpack", options, folder] => serde_json::from_slice(options)
            .map_err(Into::into)
            .and_then(|it| unpack(path(folder), it)),
        [b"stat", at] => print_status(path(at)),
        _ => Err(io::Error::other(
            "this container's release of dvs does not know the request; restart the container",
        )),
    };
    done.map_or_else(
        |error| {
            eprintln!("{}", reason(&error));
            2
        },
        |()| 0,
    )
}

/// Prints an optional [`FileStatus`] as JSON.
fn print_status(path: &Path) -> io::Result<()> {
    let status = match path.symlink_metadata() {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            None
        }
        found => Some(found?),
    };
    let target = || dvs_sys::symlinks::resolve(path, |link| link.read_link().ok());
    let status = status.map(|it| FileStatus {
        mode: it.mode(),
        size: it.len(),
        modified: it.mtime().saturating_mul(1_000_000_000).saturating_add(it.mtime_nsec()),
        link_target: it.is_symlink().then(target).flatten().map(|it| it.to_string_lossy().into()),
    });
    writeln!(io::stdout(), "{}", serde_json::json!(status))
}

fn pack(folder: &Path, name: &Path, follow: bool) -> io::Result<()> {
    let mut source = folder.join(name);
    if follow || source.as_os_str().as_bytes().ends_with(b"/.") {
        source = source.canonicalize()?;
    }
    if VIRTUAL.iter().any(|it| source.starts_with(it)) {
        return Err(io::Error::other(
            "files of /proc and /sys cannot be copied; use dvs exec with cat",
        ));
    }
    let base = Base::of(&source, source.symlink_metadata()?.is_dir())?;
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let place = Place { path: name.components().collect(), merged: false };
    archive::pack_except(
        BufWriter::with_capacity(BUFFER, output),
        (&source, &base),
        &place,
        &VIRTUAL.map(Path::new),
    )
}

/// Unpacks standard input. No entry leaves the folder.
fn unpack(folder: &Path, options: UnpackOptions) -> io::Result<()> {
    let at = |path: &Path, error| {
        io::Error::other(format!("{}: {}", path.display(), reason(&archive::innermost(&error))))
    };
    let folder = folder.canonicalize().map_err(|error| at(folder, error))?;
    let mut input = BufReader::with_capacity(BUFFER, dvs_image::decompress(io::stdin())?);
    if input.fill_buf()?.is_empty() {
        return Err(io::Error::other("the tar stream is empty"));
    }
    let broken = |error| at(Path::new("the tar stream"), error);
    let mut stream = tar::Archive::new(Input(&mut input, false));
    stream.set_preserve_permissions(true);
    let mut folders = Vec::new();
    for entry in stream.entries().map_err(broken)? {
        let mut entry = entry.map_err(broken)?;
        let name = entry.path().map_err(broken)?.into_owned();
        if name.components().any(|part| part == Component::ParentDir) {
            return Err(at(&name, io::Error::other("a name in the stream must not contain '..'")));
        }
        let mut extensions =
            entry.pax_extensions().map_err(broken)?.into_iter().flatten().flatten();
        if extensions.any(|it| it.key_bytes().starts_with(b"GNU.sparse.")) {
            return Err(at(
                &name,
                io::Error::other(
                    "sparse files in pax format are not supported; use tar --format=gnu",
                ),
            ));
        }
        let parts = name.components().filter(|part| matches!(part, Component::Normal(_)));
        let path = folder.join(parts.collect::<std::path::PathBuf>());
        let (header, failed) = (entry.header().clone(), |error| at(&path, error));
        let kind = header.entry_type();
        if kind.is_character_special() || kind.is_block_special() {
            archive::warn_left_out(&name);
        } else if path != folder {
            if kind.is_dir() && !options.folders_replace_files && path.exists() && !path.is_dir() {
                return Err(failed(io::Error::other("a folder cannot replace this file")));
            }
            unpack_entry(&mut entry, &folder, &path).map_err(failed)?;
            set_owner(&path, &header, options.owner).map_err(failed)?;
            if kind.is_dir() && !path.is_symlink() {
                // Its own mode may forbid filling it.
                let mode = header.mode().map_err(broken)?;
                fs::set_permissions(&path, Permissions::from_mode(mode | 0o700)).map_err(failed)?;
                folders.push((path, mode, header.mtime().map_err(broken)?));
            }
        }
    }
    for (path, mode, seconds) in folders.into_iter().rev() {
        let time = UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH);
        let finish = |file: File| {
            file.set_modified(time)?;
            file.set_permissions(Permissions::from_mode(mode))
        };
        File::open(&path).and_then(finish).map_err(|error| at(&path, error))?;
    }
    if stream.into_inner().1 {
        return Err(io::Error::other(
            "the tar stream lacks its end marker, so files may be missing",
        ));
    }
    // The sender fills its last block, and fails if nobody reads that.
    io::copy(&mut input, &mut io::sink()).map(drop)
}

fn set_owner(path: &Path, header: &tar::Header, owner: Owner) -> io::Result<()> {
    let (uid, gid) = match owner {
        Owner::Root => return Ok(()),
        Owner::Archived => (header.uid().unwrap_or(0), header.gid().unwrap_or(0)),
        Owner::Ids(uid, gid) => (uid.into(), gid.into()),
    };
    let found = path.symlink_metadata()?;
    let is_skipped = header.entry_type().is_dir() && found.is_symlink();
    if is_skipped || (found.uid().into(), found.gid().into()) == (uid, gid) {
        return Ok(());
    }
    let id = |id| u32::try_from(id).map(Some).map_err(io::Error::other);
    std::os::unix::fs::lchown(path, id(uid)?, id(gid)?).map_err(|error| {
        io::Error::other(format!(
            "it cannot belong to {uid}:{gid} in this container: {}",
            reason(&error)
        ))
    })?;
    // A change of the owner clears the set-id bits.
    if found.is_file() { fs::set_permissions(path, found.permissions()) } else { Ok(()) }
}

/// Replaces what is at `path`. A folder, or a link to one, takes the content of a folder.
fn unpack_entry(
    entry: &mut tar::Entry<'_, impl Read>,
    folder: &Path,
    path: &Path,
) -> io::Result<()> {
    let kind = entry.header().entry_type();
    let parent = path.parent().unwrap_or(folder);
    if kind.is_dir() && path.is_symlink() && path.is_dir() {
        return Ok(());
    }
    let is_inside = parent.canonicalize().is_ok_and(|it| it.starts_with(folder));
    if is_inside
        && (kind.is_dir() || kind.is_hard_link())
        && path.symlink_metadata().is_ok_and(|it| !it.is_dir())
    {
        fs::remove_file(path)?;
    }
    if is_inside && (kind.is_file() || kind.is_gnu_sparse()) && path.is_file() {
        // A stream that breaks off must not destroy the old content.
        let partial = parent.join(format!(".dvs-cp-{}", std::process::id()));
        let replaced = entry.unpack(&partial).and_then(|_| fs::rename(&partial, path));
        return replaced.inspect_err(|_| drop(fs::remove_file(&partial)));
    }
    entry.unpack_in(folder)?;
    if kind.is_fifo() {
        // The library has made an empty file.
        fs::remove_file(path)?;
        let (name, mode) =
            (CString::new(path.as_os_str().as_bytes())?, entry.header().mode()? & 0o777);
        dvs_sys::hostfile::make_node_at(File::open(parent)?.as_fd(), &name, libc::S_IFIFO | mode)?;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    Ok(())
}
