//! Runs a `dvs` command on another member, with its streams, signals and exit code framed over a control tunnel.

pub(crate) mod server;

use crate::caller::engine;
use crate::failure::Failure;
use crate::output;
use crate::streams::attach::Signals;
use crate::streams::terminal::{self, Raw};
use dvs_api::protocol::{Request, Text, WindowSize};
use dvs_api::sync::lock;
use dvs_api::wire::{self, WireError};
use dvs_sys::descriptor::wait_readable;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

/// Most bytes of a stream in one frame.
const CHUNK: usize = 64 << 10;
/// Most unacknowledged input frames. The bound keeps signals from queueing behind input that nobody reads.
const WINDOW: usize = 32;
/// Set for a forwarded command. The variables for `exec` have this name, followed by `_` and their own.
const FORWARDED: &str = "DVS_FORWARDED";

/// A command to forward.
#[derive(Default, Clone, Serialize, Deserialize)]
pub(crate) struct Invocation {
    /// The arguments of `dvs`.
    pub(crate) words: Vec<OsString>,
    /// `NAME=VALUE` for `exec`, resolved on the calling host.
    pub(crate) environment: Vec<Text>,
    /// Whether the command reads its standard input.
    pub(crate) input: bool,
    /// Whether the command gets a pseudo-terminal.
    pub(crate) terminal: bool,
}

/// From the caller, after the [`Invocation`] and the window size.
#[derive(Serialize, Deserialize)]
enum Up {
    /// Empty at the end of the input.
    Input(Text),
    Signal(i32),
    Resize(WindowSize),
}

#[derive(Serialize, Deserialize)]
enum Down {
    Output(Text),
    Error(Text),
    InputWritten,
    Exit(u8),
}

/// A socket that several threads send on.
struct Channel {
    stream: UnixStream,
    sending: Mutex<()>,
}

impl Channel {
    fn new(stream: UnixStream) -> Arc<Channel> {
        Arc::new(Channel { stream, sending: Mutex::default() })
    }

    fn send(&self, frame: &impl Serialize) -> Result<(), WireError> {
        let _sending = lock(&self.sending);
        wire::send(&self.stream, frame, &[])
    }
}

/// In a forwarded command: the variables that replace `-e` and `--env-file`.
pub(crate) fn received_environment() -> Option<Vec<OsString>> {
    std::env::var_os(FORWARDED)?;
    let variable = |(name, value): (OsString, OsString)| {
        let name = name.as_bytes().strip_prefix(FORWARDED.as_bytes())?.strip_prefix(b"_")?;
        Some([OsStr::from_bytes(name), &value].join(OsStr::new("=")))
    };
    Some(std::env::vars_os().filter_map(variable).collect())
}

/// Runs a command on a node with this process's streams, terminal and signals.
pub(crate) fn run_attached(node: &str, invocation: &Invocation) -> Result<u8, Failure> {
    let channel = start(node, invocation)?;
    let (signals, sender) = (Signals::take()?, Arc::clone(&channel));
    std::thread::spawn(move || forward_signals(&signals, &sender));
    let _raw = invocation.terminal.then(Raw::enter).transpose()?;
    let input = std::io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .ok()
        .filter(|_| invocation.input || invocation.terminal);
    follow(node, &channel, input, Some(std::io::stdout().as_fd()))
}

/// Runs a command on a node between two streams. It prints its own errors.
pub(crate) fn run_piped(
    node: &str,
    words: &[OsString],
    input: Option<OwnedFd>,
    output: Option<OwnedFd>,
) -> Result<u8, Failure> {
    let invocation =
        Invocation { words: words.to_vec(), input: input.is_some(), ..Invocation::default() };
    follow(node, &start(node, &invocation)?, input, output.as_ref().map(AsFd::as_fd))
}

fn start(node: &str, invocation: &Invocation) -> Result<Arc<Channel>, Failure> {
    let client = engine().member()?.tunnel(node)?;
    client.ask(&Request::ServeCommand)?;
    client.be_patient()?;
    let channel = Channel::new(client.into_stream());
    channel.send(&(invocation, terminal::size())).map_err(|error| lost(node, &error))?;
    Ok(channel)
}

fn follow(
    node: &str,
    channel: &Arc<Channel>,
    input: Option<OwnedFd>,
    output: Option<BorrowedFd<'_>>,
) -> Result<u8, Failure> {
    let (window, unacknowledged) = sync_channel(WINDOW);
    if let Some(input) = input {
        let channel = Arc::clone(channel);
        std::thread::spawn(move || send_input(&input.into(), &channel, &window));
    }
    loop {
        let is_read = match wire::receive(&channel.stream).map_err(|error| lost(node, &error))?.0 {
            Down::Output(bytes) => {
                output.map_or(Ok(true), |output| output::put(output, &bytes.0))?
            }
            Down::Error(bytes) => output::put(std::io::stderr(), &bytes.0)?,
            Down::InputWritten => {
                unacknowledged.try_iter().next();
                continue;
            }
            Down::Exit(code) => return Ok(code),
        };
        if !is_read {
            return Ok(128 + libc::SIGPIPE as u8);
        }
    }
}

fn send_input(input: &File, channel: &Channel, window: &SyncSender<()>) {
    while window.send(()).is_ok() {
        let chunk = read_chunk(input);
        let is_end = chunk.is_empty();
        if channel.send(&Up::Input(Text(chunk))).is_err() || is_end {
            return;
        }
    }
}

/// Waits for the next bytes. An error, such as a terminal's hang-up, counts as the end.
fn read_chunk(mut stream: &File) -> Vec<u8> {
    let mut chunk = vec![0; CHUNK];
    loop {
        match stream.read(&mut chunk) {
            Err(error)
                if error.kind() == ErrorKind::WouldBlock
                    && wait_readable(stream.as_fd(), None).is_ok() => {}
            read => {
                chunk.truncate(read.unwrap_or(0));
                return chunk;
            }
        }
    }
}

fn forward_signals(signals: &Signals, channel: &Channel) -> Option<()> {
    loop {
        wait_readable(signals.as_fd(), None).ok()?;
        for taken in signals.taken().ok()? {
            match (taken.signal, terminal::size()) {
                (libc::SIGWINCH, Some(size)) => channel.send(&Up::Resize(size)).ok()?,
                (signal, _) => channel.send(&Up::Signal(signal)).ok()?,
            }
            if taken.signal == libc::SIGTSTP {
                dvs_sys::process::kill(std::process::id().cast_signed(), libc::SIGSTOP).ok()?;
            }
        }
    }
}

fn lost(node: &str, error: &WireError) -> Failure {
    Failure::new(format!("the command on node {node} was interrupted: {error}; see: dvs node ls"))
}
