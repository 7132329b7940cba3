//! Decides which hidden parts of the host a container sees without `-v`: `--home`, the repository around the working
//! directory, and the symbolic links by which the shell reached it.

use super::Resolver;
use super::toolchains::Finder;
use crate::Caller;
use crate::spec::{HomeMode, Mode};
use dvs_api::Failure;
use dvs_api::protocol::{ImageOption, MAX_SHARES, ShareMode, ShareOption};
use dvs_api::settings::HostView;
use dvs_runtime::{is_hidden_on_host, is_private_place};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The share that `--home cow` and `--home rw` add.
pub(super) fn home_share(
    Resolver { spec, caller, .. }: &Resolver<'_>,
) -> Result<Option<ShareOption>, Failure> {
    let mode = match spec.home {
        Some(HomeMode::Rw) if spec.isolated => {
            return Err(Failure::new(
                "--home rw writes to the host, which --isolated forbids; use --home cow",
            ));
        }
        Some(HomeMode::Rw) => ShareMode::ReadWrite,
        Some(HomeMode::Cow) => ShareMode::CopyOnWrite,
        _ => return Ok(None),
    };
    let home = caller.real_home().ok_or_else(|| {
        Failure::new("--home: HOME is / or does not exist; set it to your home folder")
    })?;
    Ok(Some(ShareOption { host: home.clone(), path: home, mode }))
}

/// The working directory as the shell names it, if that differs from the real path.
pub(super) fn logical_directory(caller: &Caller, current: &Path) -> Option<PathBuf> {
    let logical = PathBuf::from(caller.variable("PWD")?.to_str()?);
    (logical != current && logical.is_absolute() && logical.canonicalize().ok()? == current)
        .then_some(logical)
}

/// The view for a container with these explicit shares.
pub(super) fn find(
    resolver: &mut Resolver<'_>,
    image: &ImageOption,
    shares: &[ShareOption],
) -> Result<HostView, Failure> {
    let (Resolver { spec, caller, current, .. }, mut view) = (&*resolver, HostView::default());
    let (spec, caller, current) = (*spec, *caller, *current);
    if !spec.vos.has_linux_tree() {
        return Ok(view);
    }
    if image.folder().is_some() {
        return match spec.home {
            Some(HomeMode::Tools) => Err(Failure::new(
                "--home tools needs the host image; with another one, share tools with -v",
            )),
            _ => Ok(view),
        };
    }
    let is_followed = spec.mode != Mode::Detached;
    let mode = spec.home.unwrap_or(if is_followed { HomeMode::Tools } else { HomeMode::None });
    let mut finder = Finder::new(caller, shares);
    if let Some(logical) = logical_directory(caller, current) {
        finder.add_links(&logical);
    }
    if mode != HomeMode::None {
        view.repositories = repositories(current, &finder);
        finder.add_from_environment(current, spec.entrypoint.as_ref().or(spec.command.first()));
    }
    let mut shown: Vec<PathBuf> = shares.iter().map(|share| share.path.clone()).collect();
    let mut is_needed = |path: &PathBuf| {
        let needed = path.to_str().is_some()
            && is_hidden_on_host(path)
            && !shown.iter().any(|it| path.starts_with(it));
        shown.extend(needed.then(|| path.clone()));
        needed
    };
    // A toolchain can be a repository, as pyenv is. Its credentials stay hidden then.
    view.repositories.retain(|it| {
        !finder.toolchains.iter().any(|toolchain| it.starts_with(toolchain)) && is_needed(it)
    });
    view.toolchains = finder.toolchains.into_iter().filter(&mut is_needed).collect();
    view.programs = finder.programs.into_iter().filter(&mut is_needed).collect();
    view.links = finder
        .links
        .into_iter()
        .filter(|(link, target)| target.to_str().is_some() && is_needed(link))
        .collect();
    for paths in [&mut view.toolchains, &mut view.programs] {
        if let Some(first) = paths.get(MAX_SHARES) {
            resolver.warnings.push(format!(
                "PATH leads to more than {MAX_SHARES} hidden places, so {} stays hidden; use --home cow",
                first.display()
            ));
            paths.truncate(MAX_SHARES);
        }
    }
    view.project =
        (is_followed && !spec.isolated && current.to_str().is_some()).then(|| current.to_owned());
    Ok(view)
}

/// The repository around `current`. For a submodule or a linked worktree, also the folder with its history.
fn repositories(current: &Path, finder: &Finder<'_>) -> Vec<PathBuf> {
    let owner = |path: &Path| path.symlink_metadata().ok().map(|it| it.uid());
    let is_root = |folder: &&Path| {
        [".git", ".hg", ".jj", ".svn"]
            .iter()
            .any(|name| owner(&folder.join(name)).is_some_and(|uid| Some(uid) == owner(folder)))
    };
    let folders =
        current.ancestors().take_while(|it| !is_private_place(it) && !finder.contains_home(it));
    let mut roots = folders.filter(is_root);
    let Some(root) = roots.next() else { return Vec::new() };
    let history = pointer(&root.join(".git")).and_then(|git| {
        // A guest can write the `.git` file, so the other side must confirm it.
        if pointer(&git.join("gitdir")) == Some(root.join(".git")) {
            let common = git.parent().filter(|it| it.ends_with("worktrees"))?.parent()?;
            return (!finder.is_guest_writable(&git)).then(|| common.to_owned());
        }
        roots.find(|outer| git.starts_with(outer.join(".git/modules"))).map(Path::to_owned)
    });
    history.into_iter().chain([root.to_owned()]).collect()
}

/// The real path that one of git's pointer files names.
fn pointer(file: &Path) -> Option<PathBuf> {
    let line = super::toolchains::first_line(file)?;
    file.with_file_name(line.strip_prefix("gitdir: ").unwrap_or(&line)).canonicalize().ok()
}
