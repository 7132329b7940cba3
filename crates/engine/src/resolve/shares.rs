//! Which folders and files of the host a container shows, and where: the working directory and `-v`.

use super::Resolver;
use crate::syntax::mounts::{self, Share, Source};
use crate::users::{Census, Unreachable};
use crate::volumes::{ANONYMOUS_PREFIX, volume_name};
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::protocol::{MAX_SHARES, ShareMode, ShareOption};
use dvs_api::{Error, ErrorKind};
use dvs_store::folders::fresh_number;
use dvs_store::volumes;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// Folders that hold the system: shared as a whole only when named by `-v`.
const SYSTEM: [&str; 15] = [
    "/bin", "/boot", "/dev", "/etc", "/home", "/lib", "/lib64", "/opt", "/proc", "/run", "/sbin",
    "/srv", "/sys", "/usr", "/var",
];
/// Places that are the kernel's: nothing of the host can be shown in or below them.
const KERNEL: [&str; 3] = ["/proc", "/sys", "/dev"];

/// How the refusal to share such a folder begins.
pub const SYSTEM_FOLDER: &str = "the current folder would be shared with the container";

/// The working directory as a share, and as the program's own.
///
/// # Errors
/// For `/` and folders of the system.
pub(crate) fn working_directory(current: &Path, isolated: bool) -> Result<ShareOption, Failure> {
    let system = SYSTEM.iter().any(|folder| current == Path::new(folder));
    let kernel = KERNEL.iter().any(|folder| current.starts_with(folder));
    if current == Path::new("/") || kernel || (system && !isolated) {
        return Err(Failure::new(format!(
            "{SYSTEM_FOLDER}, and {} is a system folder; change to a folder of your own, or give -w DIR and share what you need with -v",
            current.display()
        )));
    }
    let mode = if isolated { ShareMode::CopyOnWrite } else { ShareMode::ReadWrite };
    Ok(ShareOption { host: current.to_owned(), path: current.to_owned(), mode })
}

/// Resolves a share in the short form. The error quotes it.
pub(super) fn volume(resolver: &mut Resolver<'_>, share: &Share) -> Result<ShareOption, Failure> {
    if matches!(&share.source, Source::Volume(name) if resolver.current.join(name).is_dir()) {
        let warning = format!("-v {share}: this is a named volume; for the folder write ./{share}");
        resolver.warnings.push(warning);
    }
    resolve(resolver, share).map_err(|what| Failure::new(format!("-v {share}: {what}")))
}

/// Finds the source of a share on the host. Nothing is created yet.
pub(super) fn resolve(resolver: &mut Resolver<'_>, share: &Share) -> Result<ShareOption, String> {
    let (current, state) = (resolver.current, &resolver.engine.folders.state);
    let host = match &share.source {
        Source::Volume(name) => volumes::folder(state, name),
        Source::Anonymous => {
            let names = &mut resolver.anonymous_volumes;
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
        (None, _) => return Err("a volume needs a path inside the container".into()),
    };
    if path.starts_with("/dev") {
        return Err(format!("nothing can be mounted at {}; choose another path", path.display()));
    }
    Ok(ShareOption { host, path, mode: share.mode })
}

/// Refuses the anonymous volumes of other containers that remove them when they end.
pub(super) fn check_borrowed(resolver: &Resolver<'_>, shares: &[ShareOption]) -> Result<(), Error> {
    let (own, state) = (&resolver.anonymous_volumes, &resolver.engine.folders.state);
    for name in shares.iter().filter_map(|it| volume_name(it, state)) {
        if name.starts_with(ANONYMOUS_PREFIX)
            && own.iter().all(|it| it != name)
            && let Some(owner) =
                Census::take(resolver.engine, false, Unreachable::default()).temporary_owner(name)
        {
            return Err(ErrorKind::Conflict.error(format!("volume {name} is removed when {owner} ends; share a named volume instead, or copy it: dvs volume backup {name} -o FILE"
            )));
        }
    }
    Ok(())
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
    if !real.is_dir() && mode == ShareMode::CopyOnWrite {
        return Err("a single file is shared as ro or rw; for cow share the folder it is in".into());
    }
    if !real.is_dir() && !real.is_file() && !is_socket(&real) {
        return Err(format!(
            "{} is neither a folder nor a regular file nor a socket",
            real.display()
        ));
    }
    Ok(real)
}

pub(super) fn is_socket(host: &Path) -> bool {
    host.symlink_metadata().is_ok_and(|it| it.file_type().is_socket())
}

/// All shares, outer before inner, each path once: later ones of the command line win.
///
/// # Errors
/// When there are too many.
pub fn ordered(shares: Vec<ShareOption>) -> Result<Vec<ShareOption>, Failure> {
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
        let share = mounts::volume(word.as_ref())?;
        super::super::tests::with_resolver(&Default::default(), "/usr", |it| volume(it, &share))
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
