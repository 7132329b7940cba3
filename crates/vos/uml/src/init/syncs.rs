//! Extends the guest's `sync`, `syncfs` and waiting `sync_file_range` to the container's tree. hostfs passes only `fsync`
//! on to its host.

use crate::line::GuestSender;
use crate::protocol::FromGuest;
use dvs_sys::mount;
use dvs_sys::seccomp::{self, Action, Listener, Program, Reception};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver};

/// Starts the command with these calls trapped. `results`: the runner's answers to [`FromGuest::Sync`].
pub(super) fn spawn(
    command: Command,
    runner: &GuestSender,
    results: Receiver<i32>,
) -> io::Result<Child> {
    let (sender, started) = mpsc::channel();
    // A filter stays on the thread that installs it, and init's own calls must not be trapped.
    std::thread::spawn(move || {
        let _ = sender.send(spawn_filtered(command));
        loop {
            // The command is killed when the thread that has started it ends.
            std::thread::park();
        }
    });
    let (child, listener) = started.recv().map_err(io::Error::other)??;
    if let Some(listener) = listener {
        let runner = runner.clone();
        std::thread::spawn(move || serve(&listener, &runner, &results));
    }
    Ok(child)
}

fn spawn_filtered(mut command: Command) -> io::Result<(Child, Option<Listener>)> {
    let listener = install_filter().ok();
    if listener.is_none() {
        // In a kernel without seccomp, every write to the tree is synchronous instead.
        mount::mount(c"", c"none", c"/", libc::MS_REMOUNT | libc::MS_SYNCHRONOUS, c"")?;
    }
    Ok((command.spawn()?, listener))
}

fn install_filter() -> dvs_sys::error::Result<Listener> {
    let mut program = Program::new();
    let [allow, trap] = [(); 2].map(|()| program.label());
    program.load(seccomp::NUMBER);
    program.if_equal(libc::SYS_sync as u32, trap);
    program.if_equal(libc::SYS_syncfs as u32, trap);
    program.unless_equal(libc::SYS_sync_file_range as u32, allow);
    program.load(seccomp::argument_low(3));
    program.if_any(libc::SYNC_FILE_RANGE_WAIT_AFTER, trap);
    program.place(allow);
    program.answer(Action::Allow);
    program.place(trap);
    program.answer(Action::Notify);
    program.assemble()?.install_with_listener(seccomp::WAIT_KILLABLE_RECV)
}

/// The `sync` of Linux 6.1 misses pages of hostfs that were changed through a mapping. Closing the file writes them.
fn write_back_open_files() {
    // Without `DONT_SYNC` this could wait for a FUSE server that is waiting for its sync.
    let device_and_kind = |path: &Path| {
        let status =
            rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
        Some((
            (status.stx_dev_major, status.stx_dev_minor),
            u32::from(status.stx_mode) & libc::S_IFMT,
        ))
    };
    let Some((tree, _)) = device_and_kind("/".as_ref()) else { return };
    let entries =
        |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten().map(|it| it.path());
    let lists = entries("/proc".into()).flat_map(|it| [it.join("fd"), it.join("map_files")]);
    for link in lists.flat_map(entries) {
        if device_and_kind(&link) == Some((tree, libc::S_IFREG)) {
            drop(File::open(link));
        }
    }
}

fn serve(listener: &Listener, runner: &GuestSender, results: &Receiver<i32>) {
    while let Ok(reception) = listener.receive() {
        let Reception::Call(call) = reception else { continue };
        write_back_open_files();
        rustix::fs::sync();
        runner.send(&FromGuest::Sync);
        let _ = match results.recv().unwrap_or(libc::EIO) {
            0 => listener.proceed(call.id),
            errno => listener.fail(call.id, errno),
        };
    }
}
