//! Starts the command in the guest and connects its streams to the runner.

use crate::Outcome;
use crate::line::{GuestReceiver, GuestSender};
use crate::protocol::{CHUNK, FromGuest, Start, Stream, ToGuest};
use dvs_sys::runner::{self, Session};
use dvs_sys::terminal::{self, WindowSize};
use dvs_sys::{descriptor, process};
use serde_bytes::ByteBuf;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread::JoinHandle;

/// Whether the runner can no longer write standard output, and standard error.
static IS_CLOSED: [AtomicBool; 2] = [const { AtomicBool::new(false) }; 2];

pub(super) struct Running {
    pub(super) pid: u32,
    relays: Vec<JoinHandle<()>>,
}

/// Init's ends of the command's streams.
struct Streams {
    input: File,
    outputs: Vec<(Stream, File)>,
    terminal: Option<OwnedFd>,
}

impl Running {
    pub(super) fn start(
        start: &Start,
        line: GuestReceiver,
        runner: &GuestSender,
    ) -> Result<Running, Outcome> {
        let (program, arguments) =
            start.command.split_first().ok_or_else(|| Outcome::failed("no program was given"))?;
        std::env::set_current_dir(&start.directory).map_err(|error| {
            Outcome::failed(format!(
                "the working directory {} in the guest: {error}",
                start.directory.display()
            ))
        })?;
        process::set_umask(start.umask);
        let mut command = Command::new(program);
        command.args(arguments).env_clear().envs(start.environment.iter().cloned());
        let Streams { input, outputs, terminal } =
            connect(&mut command, start.terminal).map_err(|error| {
                Outcome::failed(format!("the command's streams in the guest: {error}"))
            })?;
        let (answered, answers) = mpsc::channel();
        let has_peers = start.environment.iter().any(|it| it.0 == "DVS_INSTANCES" && it.1 != "1");
        let spawned = super::traps::spawn(command, has_peers, runner, answers).map_err(|error| {
            let is_missing = error.kind() == ErrorKind::NotFound;
            let reason = if is_missing { "command not found".into() } else { error.to_string() };
            Outcome {
                exit: if is_missing { 127 } else { 126 },
                message: Some(format!("{}: {reason}", program.display())),
            }
        });
        let pid = spawned?.id();
        let (chunks, received) = mpsc::channel();
        let sender = runner.clone();
        std::thread::spawn(move || relay_input(input, &received, &sender));
        std::thread::spawn(move || obey(line, pid, &chunks, &answered, terminal.as_ref()));
        let relay = |(stream, file)| {
            let runner = runner.clone();
            std::thread::spawn(move || relay_output(stream, file, &runner))
        };
        Ok(Running { pid, relays: outputs.into_iter().map(relay).collect() })
    }

    /// Waits until all output is sent. Every process that could write more must have been killed.
    pub(super) fn finish_output(self) {
        for relay in self.relays {
            let _ = relay.join();
        }
    }
}

fn connect(command: &mut Command, size: Option<(u16, u16)>) -> io::Result<Streams> {
    let Some((rows, columns)) = size else {
        let (input, output, error) =
            (descriptor::pipe()?, descriptor::pipe()?, descriptor::pipe()?);
        runner::set_up_child(command.stdin(input.0).stdout(output.1).stderr(error.1), Session::New);
        let outputs = vec![(Stream::Output, output.0.into()), (Stream::Error, error.0.into())];
        return Ok(Streams { input: input.1.into(), outputs, terminal: None });
    };
    let (master, slave) = terminal::open_pair(Path::new("/dev/ptmx"))?;
    terminal::set_window_size(&master, WindowSize { rows, columns, ..WindowSize::default() })?;
    command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave);
    runner::set_up_child(command, Session::WithTerminal);
    let outputs = vec![(Stream::Output, master.try_clone()?.into())];
    Ok(Streams { input: master.try_clone()?.into(), outputs, terminal: Some(master) })
}

/// Handles the runner's messages. It never waits for the command, so that signals always get through.
fn obey(
    mut line: GuestReceiver,
    pid: u32,
    chunks: &mpsc::Sender<ByteBuf>,
    answered: &mpsc::Sender<i32>,
    terminal: Option<&OwnedFd>,
) {
    while let Ok(message) = line.receive() {
        match message {
            ToGuest::Input(chunk) => drop(chunks.send(chunk)),
            ToGuest::Signal(signal) => {
                _ = process::kill(runner::forwarding_target(pid, signal), signal);
            }
            ToGuest::Resize(rows, columns) => {
                let size = WindowSize { rows, columns, ..WindowSize::default() };
                let _ = terminal.map(|master| terminal::set_window_size(master, size));
            }
            ToGuest::Closed(stream) => IS_CLOSED[stream as usize].store(true, Ordering::Relaxed),
            ToGuest::Answer(errno) => _ = answered.send(errno),
            ToGuest::Start(_) => {}
        }
    }
}

fn relay_input(mut input: File, chunks: &Receiver<ByteBuf>, runner: &GuestSender) {
    for chunk in chunks {
        if chunk.is_empty() || input.write_all(&chunk).is_err() {
            return;
        }
        runner.send(&FromGuest::InputTaken);
    }
}

fn relay_output(stream: Stream, mut output: File, runner: &GuestSender) {
    let mut buffer = vec![0; CHUNK];
    // Returning closes the pipe, so the command gets SIGPIPE.
    while !IS_CLOSED[stream as usize].load(Ordering::Relaxed)
        && let Ok(count @ 1..) = output.read(&mut buffer)
    {
        runner.send(&FromGuest::Output(stream, ByteBuf::from(&buffer[..count])));
    }
}
