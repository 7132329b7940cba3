//! This process as the engine's caller.

use crate::failure::{Failure, print_warning};
use dvs_api::error::reason;
use dvs_engine::{Caller, Engine};
use dvs_image::Progress;
use dvs_store::folders::Folders;
use dvs_sys::process;
use std::sync::LazyLock;

/// The engine for this user's folders. Its warnings go to standard error.
pub(crate) fn engine() -> &'static Engine {
    static ENGINE: LazyLock<Engine> =
        LazyLock::new(|| Engine::new(Folders::of_process(), print_warning));
    &ENGINE
}

/// Reads the directory, environment and limits of this process. With `is_quiet`, pulls show no progress.
pub(crate) fn caller(is_quiet: bool) -> Caller {
    let directory = std::env::current_dir().map_err(|error| {
        Failure::new(format!("the current folder: {}; change to one that exists", reason(&error)))
    });
    Caller {
        directory,
        home: std::env::home_dir(),
        environment: std::env::vars_os().collect(),
        umask: umask(),
        limits: limits(),
        progress: Progress::new(is_quiet),
    }
}

fn umask() -> u32 {
    let old = process::set_umask(0o077);
    process::set_umask(old);
    old
}

/// Resource limits of the caller that a program inherits natively. Not the number of processes: it
/// counts all of a user, here and inside, and has an option of its own.
fn limits() -> Vec<(u32, u64, u64)> {
    const RESOURCES: [u32; 7] = [
        libc::RLIMIT_NOFILE,
        libc::RLIMIT_STACK,
        libc::RLIMIT_CORE,
        libc::RLIMIT_FSIZE,
        libc::RLIMIT_CPU,
        libc::RLIMIT_AS,
        libc::RLIMIT_DATA,
    ];
    let own = |resource: u32| {
        let (soft, hard) = process::prlimit(0, resource, None).ok()?;
        Some((resource, soft, hard))
    };
    RESOURCES.into_iter().filter_map(own).collect()
}
