//! Runs the command under a seccomp filter for the calls that hostfs does not carry to the container's tree.

use super::appends::Appends;
use super::hostfs;
use crate::line::GuestSender;
use crate::protocol::{FromGuest, Stream};
use dvs_sys::mount;
use dvs_sys::seccomp::{self, Action, Listener, Program, Reception};
use std::cell::LazyCell;
use std::io;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex, PoisonError};

const SYNCS: [i64; 3] = [libc::SYS_sync, libc::SYS_syncfs, libc::SYS_sync_file_range];

/// Starts the command. `answers`: the runner's errno for each request. `has_peers`: other instances share the tree.
pub(super) fn spawn(
    command: Command,
    has_peers: bool,
    runner: &GuestSender,
    answers: Receiver<i32>,
) -> io::Result<Child> {
    let (sender, started) = mpsc::channel();
    // A filter stays on the thread that installs it, and init's own calls must not be trapped.
    std::thread::spawn(move || {
        let _ = sender.send(spawn_filtered(command, has_peers));
        loop {
            // The command is killed when the thread that has started it ends.
            std::thread::park();
        }
    });
    let (child, listener) = started.recv().map_err(io::Error::other)??;
    if let Some(listener) = listener {
        let runner = Arc::new(Runner { sender: runner.clone(), answers: Mutex::new(answers) });
        std::thread::spawn(move || serve(&runner, &listener));
    }
    Ok(child)
}

fn spawn_filtered(mut command: Command, has_peers: bool) -> io::Result<(Child, Option<Listener>)> {
    let listener = install_filter(has_peers).ok();
    if listener.is_none() {
        if has_peers {
            return Err(io::Error::other(
                "instances of a kernel without seccomp could overwrite each other's appends; run one instance, or a kernel with CONFIG_SECCOMP_FILTER",
            ));
        }
        // In a kernel without seccomp, every write to the tree is synchronous instead.
        mount::mount(c"", c"none", c"/", libc::MS_REMOUNT | libc::MS_SYNCHRONOUS, c"")?;
    }
    Ok((command.spawn()?, listener))
}

fn install_filter(has_peers: bool) -> dvs_sys::error::Result<Listener> {
    // A call is trapped if this argument has this flag.
    let mut flagged = vec![(libc::SYS_sync_file_range, 3, libc::SYNC_FILE_RANGE_WAIT_AFTER)];
    let mut always = vec![libc::SYS_sync, libc::SYS_syncfs];
    if has_peers {
        let append = libc::O_APPEND as u32;
        flagged.extend([(libc::SYS_open, 1, append), (libc::SYS_openat, 2, append)]);
        flagged.extend([
            (libc::SYS_fcntl, 2, append),
            (libc::SYS_pwritev2, 5, libc::RWF_APPEND as u32),
        ]);
        always.push(libc::SYS_openat2);
    }
    let mut program = Program::new();
    let (trap, refuse) = (program.label(), program.label());
    program.load(seccomp::NUMBER);
    // These pass their append flags in memory, where the filter cannot see them.
    for number in [libc::SYS_io_setup, libc::SYS_io_uring_setup].into_iter().filter(|_| has_peers) {
        program.if_equal(number as u32, refuse);
    }
    always.into_iter().for_each(|number| program.if_equal(number as u32, trap));
    for (number, argument, flag) in flagged {
        let other = program.label();
        program.unless_equal(number as u32, other);
        program.load(seccomp::argument_low(argument));
        program.if_any(flag, trap);
        program.answer(Action::Allow);
        program.place(other);
    }
    program.answer(Action::Allow);
    program.place(trap);
    program.answer(Action::Notify);
    program.place(refuse);
    program.answer(Action::Fail(libc::ENOSYS as u16));
    program.assemble()?.install_with_listener(seccomp::WAIT_KILLABLE_RECV)
}

/// Asks the runner, one request at a time.
pub(super) struct Runner {
    sender: GuestSender,
    answers: Mutex<Receiver<i32>>,
}

impl Runner {
    /// Returns an errno.
    pub(super) fn ask(&self, request: &FromGuest) -> i32 {
        let answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        self.sender.send(request);
        answers.recv().unwrap_or(libc::EIO)
    }

    pub(super) fn warn(&self, message: &str) {
        let line = format!("dvs: {message}\n");
        self.sender.send(&FromGuest::Output(Stream::Error, line.into_bytes().into()));
    }
}

fn serve(runner: &Arc<Runner>, listener: &Listener) {
    let appends = LazyCell::new(|| Appends::start(Arc::clone(runner)));
    while let Ok(reception) = listener.receive() {
        let Reception::Call(call) = reception else { continue };
        let errno = if SYNCS.contains(&call.number.into()) {
            // hostfs passes only `fsync` on to its host.
            hostfs::write_back();
            runner.ask(&FromGuest::Sync)
        } else {
            hostfs::appended_file(&call).map_or(0, |path| appends.claim(&path))
        };
        let _ = if errno == 0 { listener.proceed(call.id) } else { listener.fail(call.id, errno) };
    }
}
