//! Pid 1 of the guest: sets the system up, runs the command, and reports its end.

mod appends;
mod command;
mod hostfs;
mod ports;
mod system;
mod traps;

use crate::Outcome;
use crate::line::{GuestReceiver, GuestSender};
use crate::protocol::{FromGuest, Start, ToGuest};
use command::Running;
use dvs_sys::process::{self, WaitState};
use dvs_sys::terminal;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
pub(crate) use system::disk_letter;

/// The guest's end of the line to the runner.
const LINE: &str = "/dev/ttyS0";

/// Serves the runner until it kills the kernel.
///
/// # Errors
/// This is not pid 1 of a guest, or the line to the runner does not work.
pub fn init() -> io::Result<()> {
    if process::id() != 1 {
        return Err(io::Error::other("this is the init of a uml guest; use: dvs run --vos uml"));
    }
    system::mount_devices()?;
    let line = File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open(LINE)?;
    terminal::set_attributes(&line, &terminal::raw(&terminal::attributes(&line)?))?;
    // A stray write by the guest would corrupt the line.
    std::fs::remove_file(LINE)?;
    let runner = GuestSender::new(line.try_clone()?);
    let spool = std::env::var_os(crate::line::SPOOL_VARIABLE).unwrap_or_default();
    let mut line = GuestReceiver::new(line, spool.as_ref())?;
    runner.send(&FromGuest::Ready);
    let ToGuest::Start(start) = line.receive()? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let outcome = run(&start, line, &runner).unwrap_or_else(|outcome| outcome);
    runner.send(&FromGuest::Ended(outcome));
    loop {
        // The kernel panics when its init exits.
        std::thread::park();
    }
}

fn run(start: &Start, line: GuestReceiver, runner: &GuestSender) -> Result<Outcome, Outcome> {
    if !dvs_sys::xsave::survives_signal_handlers().is_ok_and(|it| it) {
        return Err(Outcome::failed(
            "the guest's kernel corrupts AVX-512 registers in signal handlers; give a dynamically linked or newer one with --kernel",
        ));
    }
    system::set_up(start).map_err(Outcome::failed)?;
    let running = Running::start(start, line, runner)?;
    if start.has_network {
        let runner = runner.clone();
        std::thread::spawn(move || ports::report(&runner));
    }
    let exit = reap_until(running.pid);
    // As in any container, the other processes end with the command.
    let _ = process::kill(-1, libc::SIGKILL);
    running.finish_output();
    let message = (exit != 0 && system::oom_kills() > 0).then(|| {
        "the guest ran out of memory, so its kernel killed a process; give more with --memory"
            .into()
    });
    system::unmount_disks();
    if start.has_network {
        ports::wait_until_sent();
    }
    Ok(Outcome { exit, message })
}

/// Reaps orphans until the command ends, and returns its exit code.
fn reap_until(pid: u32) -> u8 {
    loop {
        match process::wait(-1, 0, 0) {
            Ok(Some(waited)) if waited.pid == pid => match waited.state {
                WaitState::Exited(code) => return code as u8,
                WaitState::Killed(signal, _) => return 128 + signal as u8,
                WaitState::Stopped(..) | WaitState::Continued => {}
            },
            Ok(_) => {}
            Err(_) => return 125,
        }
    }
}
