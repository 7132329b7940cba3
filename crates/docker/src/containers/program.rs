//! Moves the input and output of a running program: an exec, a build step or an attached first program.

use crate::http::{Input, Problem, Query, Result, Sink};
use dvs_api::Failure;
use dvs_api::protocol::{self, EndedHow, Response, WindowSize};
use dvs_engine::line::Line;
use dvs_engine::syntax::detach_keys::{self, DetachKeys};
use dvs_sys::descriptor::{self, Poll};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

const BUFFER: usize = 64 << 10;
/// How long output is awaited after the exit. A background process may hold the pipes for ever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest pipe of an ordinary user. So much is still read after that timeout, for a slow client.
const MAX_PIPE: usize = 1 << 20;
/// The longest time between two checks for cancellation, in milliseconds.
const CHECK_INTERVAL: u32 = 1000;

/// Only the input of a terminal is searched for the keys.
pub(super) fn detach_keys(word: Option<&str>, has_terminal: bool) -> Result<DetachKeys> {
    let keys = DetachKeys::parse(word.filter(|it| !it.is_empty()).unwrap_or(detach_keys::USUAL));
    keys.and_then(|keys| if has_terminal { Ok(keys) } else { DetachKeys::parse("") })
        .map_err(Problem::invalid)
}

pub(super) fn requested_size(query: &Query) -> Result<WindowSize> {
    let size = query
        .parsed("h")?
        .zip(query.parsed("w")?)
        .map(|(rows, columns)| WindowSize { rows, columns });
    size.ok_or_else(|| Problem::invalid("the parameters h and w are needed"))
}

pub(super) fn resize(
    terminal: &impl AsFd,
    WindowSize { rows, columns }: WindowSize,
) -> io::Result<()> {
    Ok(dvs_sys::terminal::set_window_size(
        terminal,
        dvs_sys::terminal::WindowSize { rows, columns, width: 0, height: 0 },
    )?)
}

/// Copies a client's input on a new thread, and closes `to` at its end. The detach keys end the connection.
pub(super) fn copy_input(
    mut from: Input,
    to: OwnedFd,
    mut keys: DetachKeys,
    sink: Sink,
) -> Result<()> {
    let copy = move || -> io::Result<()> {
        let (to, mut buffer) = (File::from(to), vec![0; BUFFER]);
        while let length @ 1.. = from.read(&mut buffer)? {
            let (bytes, is_detached) = keys.feed(&buffer[..length]);
            write_all(&to, &bytes)?;
            if is_detached {
                sink.close();
            }
        }
        Ok(())
    };
    std::thread::Builder::new().name("input".into()).spawn(copy)?;
    Ok(())
}

/// Writes to a pipe or terminal that may be non-blocking, until its other side is closed.
fn write_all(mut to: &File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let mut wait = [Poll { fd: to.as_fd(), wanted: libc::POLLOUT, ready: 0 }];
        descriptor::poll(&mut wait, None)?;
        if wait[0].ready & !libc::POLLOUT != 0 {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        match to.write(bytes) {
            Ok(length) => bytes = &bytes[length..],
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// A program that was started for this connection. It is killed if this is dropped before its exit.
pub(crate) struct Program {
    line: Line,
    /// Its output, by the numbers of the streams.
    outputs: Vec<(u8, File)>,
    /// The pipe to its standard input, or its terminal.
    pub(super) input: Option<OwnedFd>,
}

impl Program {
    /// Sends a request that runs a program. It gets pipes unless it has a terminal.
    pub(crate) fn start(
        mut line: Line,
        request: protocol::Request,
        has_terminal: bool,
        has_input: bool,
    ) -> std::result::Result<Program, Failure> {
        let failed = |error: io::Error| Failure::new(format!("the program's streams: {error}"));
        let (mut theirs, mut outputs, mut input) = (Vec::<OwnedFd>::new(), Vec::new(), None);
        if !has_terminal {
            if has_input {
                let (reader, writer) = io::pipe().map_err(failed)?;
                theirs.push(reader.into());
                input = Some(writer.into());
            } else {
                theirs.push(File::open("/dev/null").map_err(failed)?.into());
            }
            for stream in [1, 2] {
                let (reader, writer) = io::pipe().map_err(failed)?;
                theirs.push(writer.into());
                outputs.push((stream, OwnedFd::from(reader).into()));
            }
        }
        let theirs = Vec::from_iter(theirs.iter().map(AsFd::as_fd));
        line.ask(request, &theirs)?;
        let terminal = loop {
            if let Some((Response::Started { .. }, mut descriptors)) = line.receive(&theirs)? {
                break descriptors.pop();
            }
        };
        if let Some(terminal) = terminal {
            outputs.push((1, terminal.try_clone().map_err(failed)?.into()));
            input = Some(terminal);
        }
        Ok(Program { line, outputs, input })
    }

    /// Lets the program go on if this server ends.
    pub(super) fn detach(&mut self) -> std::result::Result<(), Failure> {
        self.line.signal(protocol::Request::Detach)
    }

    /// Passes the output to `take` until the program exits, and returns its exit code.
    pub(crate) fn follow(
        mut self,
        take: &mut dyn FnMut(u8, &[u8]),
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<u8> {
        let mut buffer = vec![0; BUFFER];
        let how = loop {
            if is_cancelled() {
                return Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
            }
            if self.transfer(&mut buffer, CHECK_INTERVAL, true, take)? {
                match self.line.receive(&[])? {
                    Some((Response::Ended(ended), _)) => break ended.how,
                    Some((Response::Notice(text), _)) => {
                        take(2, format!("dvs: {text}\n").as_bytes());
                    }
                    _ => {}
                }
            }
        };
        let (deadline, mut late_bytes) = (Instant::now() + DRAIN_TIMEOUT, 0);
        while !self.outputs.is_empty() && late_bytes < 2 * MAX_PIPE {
            let (left, before) = (deadline.saturating_duration_since(Instant::now()), late_bytes);
            self.transfer(&mut buffer, left.as_millis() as u32, false, &mut |stream, bytes| {
                late_bytes += if left.is_zero() { bytes.len() } else { 0 };
                take(stream, bytes);
            })?;
            if left.is_zero() && late_bytes == before {
                break;
            }
        }
        if let EndedHow::Lost(why) = &how {
            take(2, format!("dvs: {why}\n").as_bytes());
            return Ok(protocol::EXIT_KILLED);
        }
        Ok(how.exit_code())
    }

    /// Waits for output and passes it on once. Returns whether the daemon has sent something.
    fn transfer(
        &mut self,
        buffer: &mut [u8],
        timeout: u32,
        watches_daemon: bool,
        take: &mut dyn FnMut(u8, &[u8]),
    ) -> io::Result<bool> {
        let descriptors = self
            .outputs
            .iter()
            .map(|it| it.1.as_fd())
            .chain(watches_daemon.then(|| self.line.as_fd()));
        let mut waits = Vec::from_iter(descriptors.map(Poll::readable));
        descriptor::poll(&mut waits, Some(timeout))?;
        let mut ready = Vec::from_iter(waits.iter().map(|it| it.ready != 0)).into_iter();
        self.outputs.retain_mut(|(stream, from)| {
            if ready.next() != Some(true) {
                return true;
            }
            match from.read(buffer) {
                Ok(0) => false,
                Ok(length) => {
                    take(*stream, &buffer[..length]);
                    true
                }
                // A terminal ends with EIO.
                Err(error) => {
                    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
                }
            }
        });
        Ok(ready.next() == Some(true))
    }
}
