//! Which folders and files of the host a container shows, and where: the working directory and `-v`.

use crate::arguments::mounts::{self, Share, Source};
use crate::failure::{Failure, print_warning};
use crate::users::{Census, Unreachable};
use dvs_api::error::reason;
use dvs_api::protocol::{MAX_SHARES, ShareMode, ShareOption};
use dvs_store::folders::{Folders, fresh_number};
use dvs_store::volumes;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// Folders that hold the system: shared as a whole only when named by `-v`.
const SYSTEM: [&str; 15] = [
    "/bin", "/boot", "/dev", "/etc", "/home", "/lib", "/lib64", "/opt", "/proc", "/run", "/sbin",
    "/srv", "/sys", "/usr", "/var",
];
/// Places that are the kernel's: nothing of the host can be shown in or below them.
const KERNEL: [&str; 3] = ["/proc", "/sys", "/dev"];

/// How the refusal to share such a folder begins.
pub(super) const SYSTEM_FOLDER: &str = "the current folder would be shared with the container";

const ANONYMOUS_PREFIX: &str = "anonymous-";

/// The anonymous volumes that this command has named.
static ANONYMOUS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// The working directory as a share, and as the program's own.
///
/// # Errors
/// For `/` and folders of the system.
pub(crate) fn working_directory(current: &Path, isolated: bool) -> Result<ShareOption, Failure> {
    let system = SYSTEM.iter().any(|folder| current == Path::new(folder));
    let kernel = KERNEL.iter().any(|folder| current.starts_with(folder));
    if current == Path::new("/") || kernel || (system && !isolated) {
        return Err(Failure::new(format!(
            "{SYSTEM_FOLDER}, and {} is the system's; change to a folder of your own, or give -w DIR and share with -v what is needed",
            current.display()
        )));
    }
    let mode = if isolated { ShareMode::CopyOnWrite } else { ShareMode::ReadWrite };
    Ok(ShareOption { host: current.to_owned(), path: current.to_owned(), mode })
}

/// One `-v HOST[:PATH][:MODE]`; `HOST` may be relative to `current`, or with `PATH` the name of a volume, which is in
/// the folder `state`.
///
/// # Errors
/// A sentence that quotes the word.
pub(crate) fn volume(word: &OsStr, current: &Path, state: &Path) -> Result<ShareOption, Failure> {
    let wrong = |what: &str| Failure::new(format!("-v {}: {what}", word.to_string_lossy()));
    let share = mounts::short(word).map_err(|what| wrong(&what))?;
    if matches!(&share.source, Source::Volume(name) if current.join(name).is_dir()) {
        print_warning(&format!(
            "-v {0}: this is a named volume; for the folder write ./{0}",
            word.to_string_lossy()
        ));
    }
    resolve(&share, current, state).map_err(|what| wrong(&what))
}

/// Finds the source of a share on the host. Nothing is created yet.
pub(crate) fn resolve(share: &Share, current: &Path, state: &Path) -> Result<ShareOption, String> {
    let host = match &share.source {
        Source::Volume(name) => volumes::folder(state, name),
        Source::Anonymous => {
            let mut names = ANONYMOUS.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let name = format!("{ANONYMOUS_PREFIX}{:016x}-{}", fresh_number(0), names.len());
            names.push(name.clone());
            volumes::folder(state, &name)
        }
        Source::Host { path, create: true }
            if current.join(path).try_exists().is_ok_and(|exists| !exists) =>
        {
            let real =
                dvs_sys::symlinks::resolve(&current.join(path), |link| link.read_link().ok());
            real.ok_or("too many symbolic links")?
        }
        Source::Host { path, .. } => folder_or_file(&current.join(path), share.mode)?,
    };
    let path = match (&share.target, &share.source) {
        (Some(target), _) => target.clone(),
        // It appears where the user named it, links and all; with `..`, where it really is.
        (None, Source::Host { path, .. }) => {
            mounts::target(&current.join(path)).or_else(|_| mounts::target(&host))?
        }
        (None, _) => return Err("a volume needs a path inside".into()),
    };
    if path.starts_with("/dev") {
        return Err(format!("nothing can be shown at {}; choose another path", path.display()));
    }
    Ok(ShareOption { host, path, mode: share.mode })
}

/// The name of the volume that a share shows, if it shows one.
pub(crate) fn volume_name<'a>(share: &'a ShareOption, state: &Path) -> Option<&'a str> {
    share.host.file_name()?.to_str().filter(|name| share.host == volumes::folder(state, name))
}

/// Creates the host folders that [`resolve`] allowed to be missing.
pub(crate) fn create_missing(shares: &[ShareOption]) -> Result<(), Failure> {
    let missing = shares
        .iter()
        .filter(|it| !it.host.exists() && volume_name(it, &Folders::of_process().state).is_none());
    for ShareOption { host, .. } in missing {
        std::fs::create_dir_all(host).map_err(|error| {
            Failure::new(format!("making {}: {}", host.display(), reason(&error)))
        })?;
    }
    Ok(())
}

/// The anonymous volumes that this command has named for these shares.
pub(super) fn anonymous_among(shares: &[ShareOption]) -> Vec<String> {
    let names = dvs_api::sync::lock(&ANONYMOUS);
    names
        .iter()
        .filter(|name| shares.iter().any(|share| share.host.ends_with(name)))
        .cloned()
        .collect()
}

/// Refuses the anonymous volumes of other containers that remove them when they end.
pub(super) fn check_borrowed(shares: &[ShareOption], state: &Path) -> Result<(), Failure> {
    let own = anonymous_among(shares);
    for name in shares.iter().filter_map(|it| volume_name(it, state)) {
        if name.starts_with(ANONYMOUS_PREFIX)
            && own.iter().all(|it| it != name)
            && let Some(owner) = Census::take(false, Unreachable::default()).temporary_owner(name)
        {
            return Err(Failure::new(format!(
                "volume {name} is removed when {owner} ends; share a named volume instead, or copy it: dvs volume backup {name} -o FILE"
            )));
        }
    }
    Ok(())
}

/// Removes the anonymous volumes of a container that has ended in the foreground, or has failed to start.
pub(super) fn remove_anonymous(state: &Path) {
    let names = ANONYMOUS.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    for name in names.iter() {
        let removed = if volumes::folder(state, name).exists() {
            volumes::remove(state, name).map_err(Failure::from)
        } else {
            crate::copies::volumes::find(name).map_or(Ok(()), crate::copies::volumes::remove)
        };
        removed.unwrap_or_else(|failure| print_warning(&failure.message));
    }
}

/// What is to be shared, without links.
fn folder_or_file(host: &Path, mode: ShareMode) -> Result<PathBuf, String> {
    let real =
        host.canonicalize().map_err(|error| format!("{}: {}", host.display(), reason(&error)))?;
    if real == Path::new("/") {
        return Err(
            "the whole of / cannot be shared; the host's files are shown read-only anyway".into()
        );
    }
    if real.is_file() && mode == ShareMode::CopyOnWrite {
        return Err("a single file is shared as ro or rw; for cow share the folder it is in".into());
    }
    if !real.is_dir() && !real.is_file() {
        return Err(format!("{} is neither a folder nor a regular file", real.display()));
    }
    Ok(real)
}

/// All shares, outer before inner, each path once: later ones of the command line win.
///
/// # Errors
/// When there are too many.
pub(crate) fn ordered(shares: Vec<ShareOption>) -> Result<Vec<ShareOption>, Failure> {
    let mut kept: Vec<ShareOption> = Vec::new();
    for share in shares {
        kept.retain(|other| other.path != share.path);
        kept.push(share);
    }
    if kept.len() > MAX_SHARES {
        return Err(Failure::new(format!(
            "more than {MAX_SHARES} folders shared; share their parent"
        )));
    }
    kept.sort_by(|left, right| left.path.cmp(&right.path));
    Ok(kept)
}

/// Whether a path of the host is seen inside, at the same place.
pub(crate) fn shows(shares: &[ShareOption], path: &Path) -> bool {
    shares.iter().any(|share| share.host == share.path && path.starts_with(&share.path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(word: &str) -> Result<ShareOption, Failure> {
        volume(OsStr::new(word), Path::new("/usr"), Path::new("/state"))
    }

    #[test]
    fn volumes_are_parsed() {
        let share = parse("/usr/share:/data:ro").unwrap();
        assert_eq!((share.host.to_str(), share.path.to_str()), (Some("/usr/share"), Some("/data")));
        assert_eq!(share.mode, ShareMode::ReadOnly);
        let share = parse("share").unwrap();
        assert_eq!((share.path.to_str(), share.mode), (Some("/usr/share"), ShareMode::ReadWrite));
        assert_eq!(parse("/usr/share:cow").unwrap().mode, ShareMode::CopyOnWrite);
        assert_eq!(parse("/usr/share:/x//y/.").unwrap().path, Path::new("/x/y"));
        assert_eq!(parse("/etc/passwd:/users:ro").unwrap().path, Path::new("/users"));
        let share = parse("data:/data:ro").unwrap();
        assert_eq!(share.host, Path::new("/state/volumes/data"));
        assert_eq!((share.path.to_str(), share.mode), (Some("/data"), ShareMode::ReadOnly));
        assert_eq!(parse("./share:/x").unwrap().host, Path::new("/usr/share"));
    }

    #[test]
    fn wrong_volumes_are_refused_with_the_word() {
        for word in [
            "",
            ":",
            "/usr:",
            "/usr:x",
            "/usr:/a/../b",
            "/usr:/",
            "/usr:/proc/x",
            "/no/such/folder",
            "/etc/passwd:cow",
            "/dev/null:/x",
            "/",
            "/usr:/a:/b:ro",
        ] {
            let message = parse(word).unwrap_err().message;
            assert!(message.starts_with(&format!("-v {word}:")), "{message}");
        }
    }

    #[test]
    fn the_system_is_not_shared_by_accident() {
        for folder in ["/", "/usr", "/etc", "/proc/self", "/dev/shm"] {
            let message = working_directory(Path::new(folder), false).unwrap_err().message;
            assert!(message.contains(folder) && message.contains("-w"), "{message}");
        }
        assert_eq!(
            working_directory(Path::new("/usr"), true).unwrap().mode,
            ShareMode::CopyOnWrite
        );
        assert!(working_directory(Path::new("/home/u/p"), false).is_ok());
    }

    #[test]
    fn shares_are_ordered_and_unique() {
        let share = |path: &str, mode| ShareOption { host: "/usr".into(), path: path.into(), mode };
        let shares = vec![
            share("/b/c", ShareMode::ReadWrite),
            share("/b", ShareMode::ReadWrite),
            share("/b/c", ShareMode::ReadOnly),
        ];
        let ordered = ordered(shares).unwrap();
        assert_eq!(ordered.len(), 2);
        assert_eq!(ordered[0].path, Path::new("/b"));
        assert_eq!(ordered[1].mode, ShareMode::ReadOnly);
    }
}
