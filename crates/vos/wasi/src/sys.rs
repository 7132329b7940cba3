//! The `unsafe` code of this crate.

use crate::cache;
use crate::module::Program;
use std::os::fd::FromRawFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::sync::Once;
use wasmtime::component::Component;
use wasmtime::{Engine, Module, Precompiled};

/// The socket that the daemon passes as descriptor 3, at the first call.
pub(crate) fn take_daemon_socket() -> Option<UnixStream> {
    static TAKEN: Once = Once::new();
    let mut socket = None;
    TAKEN.call_once(|| {
        if std::fs::metadata("/proc/self/fd/3").is_ok_and(|it| it.file_type().is_socket()) {
            // SAFETY: the runner opens no socket before this, so the descriptor is inherited and has no owner.
            socket = Some(unsafe { UnixStream::from_raw_fd(3) });
        }
    });
    socket
}

/// Maps a cached program. `None`: there is none, or it was compiled by another version or for another CPU.
pub(crate) fn load_cached(engine: &Engine, hash: &blake3::Hash) -> Option<Program> {
    let path = cache::entry(hash);
    // SAFETY: entries are Wasmtime's own output. Containers cannot write to them, and the daemon only replaces them
    // whole, by a rename.
    unsafe {
        match Engine::detect_precompiled_file(&path).ok()?? {
            Precompiled::Module => Module::deserialize_file(engine, path).map(Program::Module),
            Precompiled::Component => {
                Component::deserialize_file(engine, path).map(Program::Component)
            }
        }
    }
    .ok()
}
