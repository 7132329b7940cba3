//! What a module sees: arguments, environment, streams, folders and the container's network.

use crate::failure::{EXIT_DVS, Failure, cause};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use wasmtime_wasi::{FsPerms, WasiCtxBuilder};

/// Variables that the starter of the instances sets.
const RANK_VARIABLES: [&str; 2] = ["DVS_RANK", "DVS_INSTANCES"];

/// Everything but the folders.
pub(crate) fn context(command: &[OsString]) -> Result<WasiCtxBuilder, Failure> {
    let shows_rank = std::env::var_os("DVS_SHOW_RANK").is_some();
    let mut context = WasiCtxBuilder::new();
    context.inherit_stdio().allow_blocking_current_thread(true);
    context.inherit_network().allow_tcp(true).allow_udp(true).allow_ip_name_lookup(true);
    for word in command {
        context.arg(utf8(word)?);
    }
    for (name, value) in std::env::vars_os() {
        let name = utf8(&name)?;
        match name
            .strip_prefix("WASI_")
            .or((shows_rank && RANK_VARIABLES.contains(&name)).then_some(name))
        {
            Some("PWD") => context.env("PWD", "/"),
            Some(name) => context.env(name, utf8(&value)?),
            None => continue,
        };
    }
    Ok(context)
}

/// The working directory becomes the module's `/`. Each of `folders` is also at its own path.
pub(crate) fn open_folders(
    context: &mut WasiCtxBuilder,
    folders: &[OsString],
) -> Result<(), Failure> {
    // By its real path, because a module can replace a subfolder with a symbolic link.
    let current = std::env::current_dir().unwrap_or_default();
    let contains_current =
        |folder| Path::new(folder).canonicalize().is_ok_and(|it| current.starts_with(it));
    if !folders.iter().any(contains_current) {
        let message =
            format!("the working directory {} is not shared; share it with -v", current.display());
        return Err(Failure::new(EXIT_DVS, message));
    }
    let mut open = |folder: &Path, name: &str| {
        // The tree itself refuses writes to a read-only share.
        context.preopened_dir(folder, name, FsPerms::ReadWrite).map(drop).map_err(|error| {
            Failure::new(EXIT_DVS, format!("cannot open {}: {}", folder.display(), cause(&error)))
        })
    };
    open(&current, "/")?;
    for folder in folders.iter().map(Path::new) {
        if folder.is_dir() {
            open(folder, utf8(folder.as_os_str())?)?;
        } else if !folders.iter().any(|outer| folder.starts_with(outer) && folder != outer) {
            let message = format!(
                "-v {}: WASI cannot show a single file; share its folder",
                folder.display()
            );
            return Err(Failure::new(EXIT_DVS, message));
        }
    }
    Ok(())
}

fn utf8(text: &OsStr) -> Result<&str, Failure> {
    text.to_str().ok_or_else(|| {
        Failure::new(EXIT_DVS, format!("{} is not UTF-8, which WASI requires", text.display()))
    })
}
