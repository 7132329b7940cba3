//! The runner: stands for the guest's command in the container.

use crate::Outcome;
use crate::claims::Claims;
use crate::kernel::{Devices, Kernel, Machine};
use crate::line::{RunnerSender, receive_from_guest};
use crate::net::Translator;
use crate::protocol::{CHUNK, FromGuest, Start, Stream, ToGuest};
use dvs_sys::signals::SignalFd;
use dvs_sys::{descriptor, poll, process, runner, terminal};
use serde_bytes::ByteBuf;
use std::ffi::OsString;
use std::io::{self, BufReader, ErrorKind, IsTerminal};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::ExitStatusExt;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

/// How long the kernel may take to start its init.
const BOOT_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a command in a new guest, with this process's environment, working directory, streams and signals.
#[must_use]
pub fn run(machine: &Machine, command: Vec<OsString>) -> Outcome {
    if let Err(message) = machine.disks.iter().try_for_each(crate::Disk::prepare) {
        return Outcome::failed(message);
    }
    // Before any thread starts, so that all of them block the signals.
    let booted = runner::take_forwardable_signals()
        .map_err(io::Error::from)
        .and_then(|it| Ok((it, Kernel::boot(machine)?)));
    let (signals, (kernel, devices)) = match booted {
        Ok(booted) => booted,
        Err(error) => {
            return Outcome::failed(format!("the kernel cannot start: {error}; {KERNEL_HINT}"));
        }
    };
    let ended = serve(machine, command, devices, signals);
    let (status, log) = kernel.end();
    let end = match ended {
        Ok(outcome) => return outcome,
        Err(end) => end,
    };
    let last = log.last.map(|line| format!(" ({line})")).unwrap_or_default();
    match (log.panic, end) {
        (Some(reason), End::Closed | End::Failed(_)) if reason.contains(MEMORY_PANIC) => {
            let message =
                "the guest ran out of memory, so its kernel stopped; give more with --memory";
            Outcome { exit: 137, message: Some(message.into()) }
        }
        (Some(reason), _) => Outcome::failed(format!("the guest's kernel panicked: {reason}")),
        (None, End::Signal(signal)) => Outcome { exit: 128 + signal as u8, message: None },
        (None, End::Failed(error)) => {
            Outcome::failed(format!("the guest's runner failed: {error}"))
        }
        (None, End::Rebooted) => Outcome::failed("the guest rebooted before its command ended"),
        (None, End::NoBoot) => {
            Outcome::failed(format!("the kernel did not boot{last}; {KERNEL_HINT}"))
        }
        // The container reports why, if it was for lack of memory.
        (None, End::Closed)
            if !log.has_halted && status.and_then(|it| it.signal()) == Some(libc::SIGKILL) =>
        {
            Outcome { exit: 137, message: None }
        }
        (None, End::Closed) => {
            Outcome::failed(format!("the guest's kernel stopped before its command ended{last}"))
        }
    }
}

/// The kernel panics with this if memory runs out and it finds no process to kill.
const MEMORY_PANIC: &str = "deadlocked on memory";
const KERNEL_HINT: &str = "give a User-Mode Linux kernel with hostfs and serial lines built in";

/// Why a guest did not report its command's end.
enum End {
    NoBoot,
    /// This signal arrived during the boot.
    Signal(i32),
    Closed,
    Rebooted,
    Failed(io::Error),
}

impl<E: Into<io::Error>> From<E> for End {
    fn from(error: E) -> End {
        End::Failed(error.into())
    }
}

fn serve(
    machine: &Machine,
    command: Vec<OsString>,
    devices: Devices,
    signals: SignalFd,
) -> Result<Outcome, End> {
    let Devices { from_guest, to_guest, spool, network } = devices;
    wait_for_boot(from_guest.as_fd(), &signals)?;
    let (mut line, guest) = (BufReader::new(from_guest), RunnerSender::new(to_guest, spool));
    let Ok(FromGuest::Ready) = receive_from_guest(&mut line) else { return Err(End::NoBoot) };
    let translator = network.map(Translator::start).transpose()?;
    let terminal = RawTerminal::enter()?;
    let umask = process::set_umask(0o022);
    guest.send(&ToGuest::Start(Start {
        command,
        environment: std::env::vars_os().collect(),
        directory: std::env::current_dir()?.into(),
        umask,
        hostname: ByteBuf::from(rustix::system::uname().nodename().to_bytes()),
        terminal: terminal.as_ref().map(|_| window_size()),
        disks: machine
            .disks
            .iter()
            .filter_map(|disk| Some(disk.folder.file_name()?.into()))
            .collect(),
        has_network: machine.has_network,
    }))?;
    let (input_taken, credits) = mpsc::sync_channel(1);
    let senders = (guest.clone(), guest.clone());
    std::thread::spawn(move || relay_input(&senders.0, &credits));
    let has_terminal = terminal.is_some();
    std::thread::spawn(move || relay_signals(&senders.1, &signals, has_terminal));
    let mut claims = Claims::default();
    loop {
        match receive_from_guest(&mut line) {
            Ok(FromGuest::Output(stream, data)) => {
                let written = match stream {
                    Stream::Output => write_all(io::stdout().as_fd(), &data),
                    Stream::Error => write_all(io::stderr().as_fd(), &data),
                };
                if written.is_err() {
                    let _ = guest.send(&ToGuest::Closed(stream));
                }
            }
            Ok(FromGuest::InputTaken) => drop(input_taken.try_send(())),
            Ok(FromGuest::Listening(ports)) => {
                translator.iter().for_each(|it| it.listen(ports.clone()));
            }
            Ok(FromGuest::Ended(outcome)) => {
                translator.into_iter().for_each(Translator::finish);
                return Ok(outcome);
            }
            Ok(FromGuest::Sync) => guest.send(&answer(sync_tree()))?,
            Ok(FromGuest::Claim(path)) => {
                guest.send(&answer(claims.take(&machine.kernel, &path)))?;
            }
            Ok(FromGuest::Ready) => return Err(End::Rebooted),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(End::Closed),
            Err(error) => return Err(error.into()),
        }
    }
}

fn sync_tree() -> io::Result<()> {
    Ok(rustix::fs::syncfs(std::fs::File::open("/")?)?)
}

fn answer(result: io::Result<()>) -> ToGuest {
    ToGuest::Answer(result.err().map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO)))
}

/// Waits until the line is readable. A signal that would end the command ends the boot.
fn wait_for_boot(line: BorrowedFd<'_>, signals: &SignalFd) -> Result<(), End> {
    let deadline = Instant::now() + BOOT_TIMEOUT;
    while Instant::now() < deadline {
        let mut waited = [line, signals.as_fd()].map(descriptor::Poll::readable);
        descriptor::poll(&mut waited, Some(1000))?;
        if waited[0].ready != 0 {
            return Ok(());
        }
        if let Some(taken) = signals.take()?.filter(|it| runner::asks_to_end(it.signal)) {
            return Err(End::Signal(taken.signal));
        }
    }
    Err(End::NoBoot)
}

fn relay_input(guest: &RunnerSender, credits: &Receiver<()>) {
    let mut buffer = vec![0; CHUNK];
    loop {
        let count =
            retry(io::stdin().as_fd(), libc::POLLIN, |fd| rustix::io::read(fd, &mut buffer))
                .unwrap_or(0);
        let sent = guest.send(&ToGuest::Input(ByteBuf::from(&buffer[..count])));
        if count == 0 || sent.is_err() || credits.recv().is_err() {
            return;
        }
    }
}

fn relay_signals(guest: &RunnerSender, signals: &SignalFd, has_terminal: bool) {
    while descriptor::wait_readable(signals.as_fd(), None).is_ok() {
        match signals.take().ok().flatten().map(|taken| taken.signal) {
            None | Some(libc::SIGCHLD) => {}
            Some(libc::SIGWINCH) if has_terminal => {
                let (rows, columns) = window_size();
                _ = guest.send(&ToGuest::Resize(rows, columns));
            }
            Some(signal) => _ = guest.send(&ToGuest::Signal(signal)),
        }
    }
}

fn write_all(fd: BorrowedFd<'_>, mut data: &[u8]) -> io::Result<()> {
    while !data.is_empty() {
        data = &data[retry(fd, libc::POLLOUT, |fd| rustix::io::write(fd, data))?..];
    }
    Ok(())
}

/// Repeats a call until it succeeds. The caller's streams may be non-blocking.
fn retry(
    fd: BorrowedFd<'_>,
    events: i16,
    mut call: impl FnMut(BorrowedFd<'_>) -> rustix::io::Result<usize>,
) -> io::Result<usize> {
    loop {
        match call(fd) {
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => {
                _ = poll::one(fd, events, None)?;
            }
            result => return Ok(result?),
        }
    }
}

fn window_size() -> (u16, u16) {
    let size = terminal::window_size(io::stdin()).unwrap_or_default();
    (size.rows, size.columns)
}

/// Keeps the container's terminal in raw mode, because the guest's terminal does the line editing.
struct RawTerminal(terminal::Attributes);

impl RawTerminal {
    fn enter() -> io::Result<Option<RawTerminal>> {
        if !(io::stdin().is_terminal() && io::stdout().is_terminal()) {
            return Ok(None);
        }
        let attributes = terminal::attributes(io::stdin())?;
        terminal::set_attributes(io::stdin(), &terminal::raw(&attributes))?;
        Ok(Some(RawTerminal(attributes)))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        let _ = terminal::set_attributes(io::stdin(), &self.0);
    }
}
