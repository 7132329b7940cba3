//! Runs the command under a seccomp filter for the calls that hostfs does not carry to the container's tree.

use super::hostfs;
use crate::line::GuestSender;
use crate::protocol::{FromGuest, Stream};
use dvs_sys::mount;
use dvs_sys::seccomp::{self, Action, Listener, Notification, Program, Reception};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

/// How long an append waits for the end of the instance that has claimed its file.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
const CLAIM_PAUSE: Duration = Duration::from_millis(50);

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
        let server = Server { runner: runner.clone(), answers };
        std::thread::spawn(move || server.serve(&listener));
    }
    Ok(child)
}

fn spawn_filtered(mut command: Command, has_peers: bool) -> io::Result<(Child, Option<Listener>)> {
    let listener = install_filter(has_peers).ok();
    if listener.is_none() {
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

struct Server {
    runner: GuestSender,
    answers: Receiver<i32>,
}

impl Server {
    fn serve(&self, listener: &Listener) {
        while let Ok(reception) = listener.receive() {
            let Reception::Call(call) = reception else { continue };
            let is_sync = SYNCS.contains(&call.number.into());
            let _ = match if is_sync { self.sync() } else { self.claim(&call) } {
                0 => listener.proceed(call.id),
                errno => listener.fail(call.id, errno),
            };
        }
    }

    fn ask(&self, request: &FromGuest) -> i32 {
        self.runner.send(request);
        self.answers.recv().unwrap_or(libc::EIO)
    }

    /// hostfs passes only `fsync` on to its host.
    fn sync(&self) -> i32 {
        hostfs::write_back();
        self.ask(&FromGuest::Sync)
    }

    /// hostfs appends at the size that its own kernel knows, so two instances would overwrite each other.
    fn claim(&self, call: &Notification) -> i32 {
        let Some(path) = hostfs::appended_file(call) else { return 0 };
        // A claim is for one name.
        if path.metadata().is_ok_and(|it| it.nlink() > 1) {
            return self.refuse(&path, "uml instances cannot append to a file with several names");
        }
        let deadline = Instant::now() + CLAIM_TIMEOUT;
        while Instant::now() < deadline {
            match self.ask(&FromGuest::Claim(path.clone().into())) {
                // The pause varies, because two instances that ask at once are both refused.
                libc::EBUSY => std::thread::sleep(CLAIM_PAUSE.mul_f32(jitter())),
                errno => return errno,
            }
        }
        self.refuse(&path, "another uml instance appends to it")
    }

    fn refuse(&self, path: &Path, why: &str) -> i32 {
        let line = format!("dvs: {}: {why}; give each instance its own file\n", path.display());
        self.runner.send(&FromGuest::Output(Stream::Error, line.into_bytes().into()));
        libc::EBUSY
    }
}

/// A factor from 1 to 2.
fn jitter() -> f32 {
    use std::hash::{BuildHasher, RandomState};
    1.0 + f32::from(RandomState::new().hash_one(()) as u8) / 256.0
}
