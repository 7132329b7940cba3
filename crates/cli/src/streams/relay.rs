//! Copies a pipe to a file while a program runs, and reports write errors.

use super::copier::write_all;
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::poll::{self, EventFd};
use std::fs::File;
use std::io::{Error, Read, Result};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// The size of one read: a pipe's default capacity.
const CHUNK: usize = 64 << 10;
/// How long the last writer may take to close the pipe after the program has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// A copying thread. After a write error it closes the pipe, so the program gets `EPIPE`.
#[derive(Debug)]
pub(crate) struct Relay {
    stop: Arc<EventFd>,
    thread: JoinHandle<Result<Option<OpenPipe>>>,
}

/// A pipe that a background process still writes to, and its destination.
pub(crate) struct OpenPipe(File, File);

impl Relay {
    pub(crate) fn start(pipe: File, to: File) -> Result<Relay> {
        let stop = Arc::new(EventFd::new()?);
        let stopped = Arc::clone(&stop);
        let thread = std::thread::Builder::new().name("relay".into());
        Ok(Relay { stop, thread: thread.spawn(move || copy(pipe, to, &stopped))? })
    }

    /// Copies what the pipe holds and stops. Call this once the program has ended.
    pub(crate) fn finish(self) -> Result<Option<OpenPipe>> {
        self.stop.signal()?;
        self.thread.join().map_err(|_| Error::other("the copying thread failed"))?
    }
}

impl OpenPipe {
    /// Leaves the copying to a `cat` that outlives this command and ends with the last writer.
    pub(crate) fn continue_in_background(self) -> Result<()> {
        let OpenPipe(pipe, to) = self;
        Command::new("cat")
            .current_dir("/")
            .stdin(pipe)
            .stdout(to)
            .stderr(Stdio::null())
            .spawn()
            .map(drop)
    }
}

fn copy(mut pipe: File, to: File, stop: &EventFd) -> Result<Option<OpenPipe>> {
    let mut buffer = vec![0; CHUNK];
    loop {
        let mut waits = [Poll::readable(stop.as_fd()), Poll::readable(pipe.as_fd())];
        descriptor::poll(&mut waits, None)?;
        match waits.map(|wait| wait.ready != 0) {
            [true, _] => break,
            [false, false] => {}
            [false, true] => match pipe.read(&mut buffer)? {
                0 => return Ok(None),
                length => write_all(&to, &buffer[..length])?,
            },
        }
    }
    let is_closed = poll::one(&pipe, libc::POLLHUP, Some(CLOSE_TIMEOUT))? != 0;
    buffer.resize(dvs_sys::pipe::available(&pipe)?, 0);
    pipe.read_exact(&mut buffer)?;
    write_all(&to, &buffer)?;
    Ok((!is_closed).then_some(OpenPipe(pipe, to)))
}
