//! `dvs internal serve-command`: runs another member's command as a child. Its standard input is the connection.

use super::{Channel, Down, FORWARDED, Invocation, Up, WINDOW, read_chunk};
use crate::cluster::remote::{self, exit_code};
use crate::failure::{EXIT_DVS, Failure};
use dvs_api::protocol::{Text, WindowSize};
use dvs_api::wire::{self, WireError};
use dvs_sys::descriptor::{Poll, poll, wait_readable};
use dvs_sys::runner::{Session, set_up_child};
use dvs_sys::{process, terminal};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

/// Most reads of a stream after the command's end. A background program may keep writing to it.
const MAX_FINAL_READS: usize = 64;

/// An output of the command, and the frame that carries it.
type Output = (File, fn(Text) -> Down);

struct Running {
    child: Child,
    pidfd: OwnedFd,
    input: Option<File>,
    terminal: Option<File>,
    outputs: Vec<Output>,
}

pub(crate) fn main() -> Result<u8, Failure> {
    serve().map(|()| 0).map_err(|error| Failure::new(format!("a forwarded command: {error}")))
}

fn serve() -> Result<(), WireError> {
    let channel = Channel::new(io::stdin().as_fd().try_clone_to_owned()?.into());
    let ((invocation, size), _) = wire::receive(&channel.stream)?;
    let Running { mut child, pidfd, input, terminal, outputs } = match spawn(&invocation, size) {
        Ok(running) => running,
        Err(error) => {
            let message = format!("dvs: the container's node cannot run the command: {error}\n");
            channel.send(&Down::Error(Text(message.into())))?;
            return channel.send(&Down::Exit(EXIT_DVS));
        }
    };
    // The scope lasts until the caller disconnects. Closing first could discard frames on their way to it.
    std::thread::scope(|scope| {
        scope.spawn(|| obey(&channel, &pidfd, input, terminal.as_ref()));
        send_output(&channel, &pidfd, outputs)?;
        channel.send(&Down::Exit(exit_code(child.wait()?)))
    })
}

fn spawn(invocation: &Invocation, size: Option<WindowSize>) -> io::Result<Running> {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("dvs")
        .args(&invocation.words)
        .env(FORWARDED, "1")
        .env_remove(remote::VARIABLE)
        .env_remove("TERM");
    for variable in &invocation.environment {
        let mut parts = variable.0.splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
        let name = [FORWARDED.as_ref(), parts.next().unwrap_or_default()].join(OsStr::new("_"));
        command.env(name, parts.next().unwrap_or_default());
    }
    let (mut input, mut terminal, mut outputs) = (None, None, Vec::<Output>::new());
    if invocation.terminal {
        let (master, slave) = terminal::open_pair(terminal::PTMX.as_ref())?;
        let (master, mut attributes) = (File::from(master), terminal::attributes(&slave)?);
        // No shell is there to resume a suspended command.
        attributes.characters[libc::VSUSP] = 0;
        terminal::set_attributes(&slave, &attributes)?;
        size.map_or(Ok(()), |size| resize(&master, size))?;
        command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave);
        set_up_child(&mut command, Session::WithTerminal);
        outputs.push((master.try_clone()?, Down::Output));
        (input, terminal) = (Some(master.try_clone()?), Some(master));
    } else {
        command.stdin(if invocation.input { Stdio::piped() } else { Stdio::null() });
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        set_up_child(&mut command, Session::Inherited);
    }
    // The daemon may have inherited these as ignored, which the command would pass on to its program.
    for signal in [libc::SIGQUIT, libc::SIGXFSZ] {
        dvs_sys::signals::set_default(signal)?;
    }
    process::set_umask(0o022);
    let mut child = command.spawn()?;
    outputs.extend(child.stdout.take().map(|pipe| (OwnedFd::from(pipe).into(), Down::Output as _)));
    outputs.extend(child.stderr.take().map(|pipe| (OwnedFd::from(pipe).into(), Down::Error as _)));
    let input = input.or(child.stdin.take().map(|pipe| OwnedFd::from(pipe).into()));
    Ok(Running { pidfd: process::pidfd_open(child.id())?, child, input, terminal, outputs })
}

/// Handles the caller's frames. When the caller is gone the command is killed, as if it had run there.
fn obey(channel: &Arc<Channel>, pidfd: &OwnedFd, input: Option<File>, terminal: Option<&File>) {
    let (chunks, queue) = sync_channel::<Text>(WINDOW);
    if let Some(mut input) = input {
        let channel = Arc::clone(channel);
        std::thread::spawn(move || {
            for Text(chunk) in queue {
                if chunk.is_empty()
                    || input.write_all(&chunk).is_err()
                    || channel.send(&Down::InputWritten).is_err()
                {
                    return;
                }
            }
        });
    }
    // Each of these fails only when the command has ended or closed its input.
    while let Ok((frame, _)) = wire::receive(&channel.stream) {
        match frame {
            Up::Input(chunk) => _ = chunks.try_send(chunk),
            Up::Signal(signal) => _ = process::pidfd_send_signal(pidfd.as_fd(), signal),
            Up::Resize(size) => _ = terminal.map(|master| resize(master, size)),
        }
    }
    let _ = process::pidfd_send_signal(pidfd.as_fd(), libc::SIGKILL);
}

fn send_output(
    channel: &Channel,
    pidfd: &OwnedFd,
    mut outputs: Vec<Output>,
) -> Result<(), WireError> {
    let mut final_reads = 0;
    while !outputs.is_empty() && final_reads < MAX_FINAL_READS {
        let streams = outputs.iter().map(|(stream, _)| stream.as_fd());
        let mut waits: Vec<_> = streams.chain([pidfd.as_fd()]).map(Poll::readable).collect();
        poll(&mut waits, None).map_err(io::Error::from)?;
        final_reads += usize::from(waits.last().is_some_and(|wait| wait.ready != 0));
        for (stream, frame) in std::mem::take(&mut outputs) {
            match (wait_readable(stream.as_fd(), Some(0)) == Ok(true)).then(|| read_chunk(&stream))
            {
                Some(chunk) if chunk.is_empty() => continue,
                Some(chunk) => channel.send(&frame(Text(chunk)))?,
                None => {}
            }
            outputs.push((stream, frame));
        }
    }
    Ok(())
}

fn resize(master: &File, WindowSize { rows, columns }: WindowSize) -> io::Result<()> {
    Ok(terminal::set_window_size(
        master,
        terminal::WindowSize { rows, columns, width: 0, height: 0 },
    )?)
}
