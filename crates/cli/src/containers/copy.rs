//! `dvs cp`: files into and out of a container, as a tar stream that a [tool](super::tool) inside makes or takes.
//!
//! For another host's container the stream goes to a `dvs cp` there that has `-` as its other end.

use super::archive::{self, Place};
use super::beneath::Base;
use crate::arguments::containers::CopyArguments;
use crate::caller::engine;
use crate::cluster::remote::Target;
use crate::cluster::{forward, routing};
use crate::failure::Failure;
use crate::streams::copier::Copier;
use crate::streams::stdio::{self, Kind};
use dvs_api::error::reason;
use dvs_api::manage::ContainerState;
use dvs_engine::files::{KILLED, ends_with_slash, means_content, split};
use std::ffi::{OsStr, OsString};
use std::io::{PipeReader, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// How long more of a stream is waited for after the end of its `tar`.
const DRAIN: Duration = Duration::from_secs(10);

/// How long a container may take to exit after its programs are killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// One end of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    /// A tar stream on standard input or output.
    Stream,
    /// On this machine.
    Here(PathBuf),
    /// In a container; absolute.
    Inside(String, PathBuf),
}

impl End {
    /// `-`, `PATH`, `CONTAINER:PATH`. A path with a colon is written with a slash before it: `./a:b`.
    fn parse(word: &OsStr) -> Result<End, Failure> {
        if word == "-" {
            return Ok(End::Stream);
        }
        let bytes = word.as_bytes();
        let colon = bytes.iter().position(|byte| *byte == b':');
        let (name, path) = match colon {
            Some(at) if !bytes.get(..at).unwrap_or_default().contains(&b'/') => {
                (bytes.get(..at).unwrap_or_default(), bytes.get(at + 1..).unwrap_or_default())
            }
            _ => return Ok(End::Here(PathBuf::from(word))),
        };
        let wrong = |what: &str| Failure::new(format!("{}: {what}", word.to_string_lossy()));
        let name = std::str::from_utf8(name).map_err(|_| wrong("no container has such a name"))?;
        if name.is_empty() || path.is_empty() {
            return Err(wrong("write CONTAINER:PATH, such as web:/srv/data"));
        }
        // Relative to the root, as docker has it.
        Ok(End::Inside(name.to_owned(), Path::new("/").join(OsStr::from_bytes(path))))
    }

    /// Reads a local path of the form `NODE/CONTAINER:PATH` as an end in a container.
    fn qualified(self) -> Result<End, Failure> {
        let End::Here(path) = &self else { return Ok(self) };
        let mut parts =
            path.as_os_str().as_bytes().splitn(2, |byte| *byte == b'/').map(OsStr::from_bytes);
        let node = parts
            .next()
            .and_then(OsStr::to_str)
            .filter(|node| dvs_api::names::check("node", node).is_ok());
        let Some((node, rest)) = node.zip(parts.next()) else { return Ok(self) };
        Ok(match End::parse(rest)? {
            End::Inside(name, path) => End::Inside(format!("{node}/{name}"), path),
            _ => self,
        })
    }
}

/// The way to another host's `dvs`.
enum Remote<'a> {
    Ssh(&'a Target),
    Member(String),
}

impl Remote<'_> {
    fn dvs(
        &self,
        words: &[OsString],
        input: Option<OwnedFd>,
        output: Option<OwnedFd>,
    ) -> Result<u8, Failure> {
        match self {
            Remote::Ssh(target) => {
                target.dvs(words, input.map_or_else(Stdio::null, Stdio::from), output)
            }
            Remote::Member(node) => forward::run_piped(node, words, input, output),
        }
    }
}

/// `dvs cp`; `ssh`: the container is on that machine.
///
/// # Errors
/// When one of the ends does not exist or cannot be used.
pub(crate) fn cp(arguments: &CopyArguments, ssh: Option<&Target>) -> Result<u8, Failure> {
    let CopyArguments { from, to, follow_link, list } = arguments;
    if list.json && to == "-" {
        return Err(Failure::new(
            "--json and the tar stream cannot share standard output; omit --json",
        ));
    }
    let copied = serde_json::json!({ "from": from.to_string_lossy(), "to": to.to_string_lossy() });
    let (mut from, mut to) = (End::parse(from)?, End::parse(to)?);
    // `a/b:c` is a local path whenever the other end is in a container.
    if !matches!((&from, &to), (End::Inside(..), _) | (_, End::Inside(..))) {
        (from, to) = (from.qualified()?, to.qualified()?);
    }
    let remote = match (ssh, &mut from, &mut to) {
        (Some(target), ..) => Some(Remote::Ssh(target)),
        (_, End::Inside(name, _), End::Here(_) | End::Stream) => {
            routing::locate(name)?;
            routing::split(name)?.map(Remote::Member)
        }
        (_, _, End::Inside(name, _)) => routing::split(name)?.map(Remote::Member),
        _ => None,
    };
    match copy(remote.as_ref(), from, to, *follow_link)? {
        0 => crate::output::done(list.json, &copied),
        code => Ok(code),
    }
}

fn copy(far: Option<&Remote<'_>>, from: End, to: End, follow: bool) -> Result<u8, Failure> {
    match (from, to) {
        (End::Inside(name, path), End::Here(target)) => {
            copy_out(far, &name, &path, &target, follow)
        }
        (End::Inside(name, path), End::Stream) => {
            let (output, copier) = our_output()?;
            let sent = send(far, &name, &path, follow, output);
            // Something inside may have kept the pipe.
            while copier.as_ref().is_some_and(|it| !it.ends_within(DRAIN) && !it.waits_for_more()) {
            }
            sent
        }
        (End::Here(source), End::Inside(name, path)) => copy_in(far, &source, &name, &path, follow),
        (End::Stream, End::Inside(name, path)) => take(far, &name, &path, our_input()?),
        (End::Inside(..), End::Inside(..)) => Err(Failure::new(
            "one end must be on this machine; copy in two steps, or: dvs cp A:PATH - | dvs cp - B:PATH",
        )),
        _ => {
            Err(Failure::new("one end must be in a container: CONTAINER:PATH; see: dvs cp --help"))
        }
    }
}

fn streams(error: &std::io::Error) -> Failure {
    Failure::new(format!("streams: {}", reason(error)))
}

/// Our input, for a tar inside.
fn our_input() -> Result<OwnedFd, Failure> {
    let ours = std::io::stdin();
    if let Some(input) = handed_over(ours.as_fd())? {
        return Ok(input);
    }
    let (reader, writer) = std::io::pipe().map_err(|error| streams(&error))?;
    Copier::start(ours.as_fd(), writer.as_fd())?;
    Ok(reader.into())
}

/// Our output, for a tar inside; and who copies it, if that is a pipe in its place.
fn our_output() -> Result<(OwnedFd, Option<Copier>), Failure> {
    let ours = std::io::stdout();
    if let Some(output) = handed_over(ours.as_fd())? {
        return Ok((output, None));
    }
    let (reader, writer) = std::io::pipe().map_err(|error| streams(&error))?;
    Ok((writer.into(), Some(Copier::start(reader.as_fd(), ours.as_fd())?)))
}

/// A duplicate of one of our streams; none of a socket, which would lead into the host's network.
fn handed_over(fd: BorrowedFd<'_>) -> Result<Option<OwnedFd>, Failure> {
    match stdio::kind(fd).map_err(|error| streams(&error))? {
        Kind::Harmless => fd.try_clone_to_owned().map(Some).map_err(|error| streams(&error)),
        Kind::Socket => Ok(None),
        Kind::Terminal => {
            Err(Failure::new("cannot use a terminal for a tar stream; connect a pipe or file"))
        }
        Kind::Refused(what) => {
            Err(Failure::new(format!("the stream is {what}; put a pipe between (cat)")))
        }
    }
}

/// Writes a path inside as a tar stream. `follow`: if it is a link, what that leads to, under its name.
fn send(
    far: Option<&Remote<'_>>,
    name: &str,
    path: &Path,
    follow: bool,
    output: OwnedFd,
) -> Result<u8, Failure> {
    if let Some(far) = far {
        let mut words = vec!["cp".into(), spelled(name, path), "-".into()];
        words.splice(1..1, follow.then(|| "-L".into()));
        return far.dvs(&words, None, Some(output));
    }
    engine().pack(name, path, follow, output).map(|()| 0)
}

/// Unpacks a tar stream in a folder inside.
fn take(
    far: Option<&Remote<'_>>,
    name: &str,
    folder: &Path,
    input: OwnedFd,
) -> Result<u8, Failure> {
    if let Some(far) = far {
        let words = ["cp".into(), "-".into(), spelled(name, folder)];
        return far.dvs(&words, Some(input), None);
    }
    engine().unpack(name, folder, input).map(|()| 0)
}

/// `CONTAINER:PATH`.
fn spelled(name: &str, path: &Path) -> OsString {
    [OsStr::new(name), path.as_os_str()].join(OsStr::new(":"))
}

/// Runs the two ends of a pipe beside each other. Each closes its end, and so ends the other.
///
/// # Errors
/// When there is no pipe to be had.
pub(crate) fn piped<R, W: Send>(
    read: impl FnOnce(PipeReader) -> R,
    write: impl FnOnce(PipeWriter) -> W + Send,
) -> Result<(R, W), Failure> {
    let (reader, writer) = std::io::pipe().map_err(|error| streams(&error))?;
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| write(writer));
        Ok((read(reader), writing.join().map_err(|_| Failure::new("copying failed"))?))
    })
}

fn copy_out(
    far: Option<&Remote<'_>>,
    name: &str,
    path: &Path,
    target: &Path,
    follow: bool,
) -> Result<u8, Failure> {
    let (_, word) = split(path)?;
    let look =
        Look::at(target, |path| Ok(path.is_dir()), || Ok(target.symlink_metadata().is_ok()))?;
    // Before the guest can know of it: the target may be in a folder that it shares.
    let base = Base::of(target, look == Look::Folder).map_err(|error| {
        let plain = || Failure::new(format!("{}: {}", target.display(), reason(&error)));
        place(true, word, target, look).err().unwrap_or_else(plain)
    })?;
    let (unpacked, sent) = piped(
        |reader| archive::unpack(reader, word, &base, |folder| place(folder, word, target, look)),
        |writer| send(far, name, path, follow, writer.into()),
    )?;
    // If both failed the first one is the reason of the second.
    unpacked.and(sent)
}

fn copy_in(
    far: Option<&Remote<'_>>,
    source: &Path,
    name: &str,
    path: &Path,
    follow: bool,
) -> Result<u8, Failure> {
    let failed = |error| Failure::new(format!("{}: {}", source.display(), reason(&error)));
    // `..` has a name only in its whole path.
    let whole = follow || source.ends_with("..");
    let real = if whole { source.canonicalize().map_err(failed)? } else { source.to_owned() };
    let word = source.file_name().or(real.file_name()).filter(|_| !means_content(source));
    let word = word.map_or(Path::new("."), Path::new);
    let found = real.symlink_metadata().map_err(failed)?;
    if !found.is_dir() && !found.is_file() && !found.is_symlink() {
        return Err(Failure::new(format!("{} is not a file, folder or link", source.display())));
    }
    let base = Base::of(&real, found.is_dir()).map_err(failed)?;
    let code = match far {
        Some(far) => {
            let words = ["internal".into(), "look".into(), "--".into(), name.into(), path.into()];
            far.dvs(&words, None, None)?
        }
        None => look(name, path)?,
    };
    let Some(look) = Look::ALL.into_iter().find(|look| *look as u8 == code) else {
        return Ok(code);
    };
    let place = place(found.is_dir(), word, path, look)?;
    let transfer = || {
        piped(
            |reader| take(far, name, Path::new("/"), reader.into()),
            |writer| archive::pack(writer, &real, &base, &place),
        )
    };
    let (mut taken, mut packed) = transfer()?;
    // A container may end as soon as it sees a copied file. The copy is then completed in its stored files.
    if taken.as_ref().is_err_and(|it| it.message.ends_with(KILLED)) && has_exited(name) {
        (taken, packed) = transfer()?;
    }
    // A tar that ends early says why; ours sees a closed pipe only.
    let is_ours =
        packed.as_ref().is_err_and(|error| error.kind() != std::io::ErrorKind::BrokenPipe);
    if is_ours || taken == Ok(0) { packed.map(|()| 0).map_err(failed) } else { taken }
}

/// Whether a container has exited, or does so within [`EXIT_TIMEOUT`].
fn has_exited(name: &str) -> bool {
    let start = Instant::now();
    while let Ok((_, details)) = engine().find(name) {
        if details.state == ContainerState::Exited || start.elapsed() > EXIT_TIMEOUT {
            return details.state == ContainerState::Exited;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    false
}

/// What is at a target. The numbers are exit codes that no failure has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Look {
    Folder = 10,
    /// Anything else.
    File,
    Nothing,
    /// Not even the folder that it would be in.
    NoWay,
}

impl Look {
    const ALL: [Look; 4] = [Look::Folder, Look::File, Look::Nothing, Look::NoWay];

    fn at(
        target: &Path,
        is_folder: impl Fn(&Path) -> Result<bool, Failure>,
        is_there: impl Fn() -> Result<bool, Failure>,
    ) -> Result<Look, Failure> {
        let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty());
        Ok(if is_folder(target)? {
            Look::Folder
        } else if is_there()? {
            Look::File
        } else if is_folder(parent.unwrap_or(Path::new(".")))? {
            Look::Nothing
        } else {
            Look::NoWay
        })
    }
}

/// What is at a path inside, as an exit code.
///
/// # Errors
/// When there is no such container.
pub(crate) fn look(name: &str, path: &Path) -> Result<u8, Failure> {
    Look::at(
        path,
        |path| engine().test_path(name, "-d", path),
        || engine().test_path(name, "-e", path),
    )
    .map(|look| look as u8)
}

/// Where a source of this name (`.`: a folder's content) comes to lie, by docker's rules (`docker cp --help`).
fn place(is_folder: bool, name: &Path, target: &Path, look: Look) -> Result<Place, Failure> {
    let shown = target.display();
    let wrong = match look {
        Look::Folder if name != Path::new(".") => {
            return Ok(Place { path: target.join(name), merged: false });
        }
        Look::Folder => return Ok(Place { path: target.to_owned(), merged: true }),
        Look::File if is_folder => format!("{shown} is a file, and a folder cannot become one"),
        _ if !is_folder && ends_with_slash(target) => {
            format!("the folder {shown} does not exist; create it first")
        }
        Look::NoWay => format!("the folder of {shown} does not exist; create it first"),
        Look::File | Look::Nothing => {
            return Ok(Place { path: target.components().collect(), merged: false });
        }
    };
    Err(Failure::new(wrong))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_are_told_apart() {
        let parse = |word: &str| End::parse(OsStr::new(word));
        assert_eq!(parse("web:/a").unwrap(), End::Inside("web".into(), "/a".into()));
        assert_eq!(parse("web:a").unwrap(), End::Inside("web".into(), "/a".into()));
        assert_eq!(parse("./a:b").unwrap(), End::Here("./a:b".into()));
        assert_eq!(parse("-").unwrap(), End::Stream);
        assert!(parse("web:").is_err() && parse(":/x").is_err());
    }

    #[test]
    fn places_are_dockers() {
        let put = |folder, name: &str, target: &str, look| {
            place(folder, Path::new(name), Path::new(target), look).map(|place| place.path).ok()
        };
        assert_eq!(put(false, "src", "/t/new", Look::Nothing), Some("/t/new".into()));
        assert_eq!(put(false, "src", "/t/old", Look::File), Some("/t/old".into()));
        assert_eq!(put(false, "src", "/t", Look::Folder), Some("/t/src".into()));
        assert_eq!(put(true, "src", "/t", Look::Folder), Some("/t/src".into()));
        assert_eq!(put(true, ".", "/t", Look::Folder), Some("/t".into()));
        assert_eq!(put(true, "src", "/t/new", Look::Nothing), Some("/t/new".into()));
        assert_eq!(put(true, "src", "/t/old", Look::File), None);
        assert_eq!(put(false, "src", "/t/new/", Look::Nothing), None);
        assert_eq!(put(false, "src", "/t/no/new", Look::NoWay), None);
    }
}
