//! Programs in a shim that the daemon itself follows: the first one of a detached container, and health checks.

use super::remote::Remote;
use crate::state::{Host, Served};
use dvs_api::protocol::{Ended, EndedHow, Failure, ProgramOptions, Request, Response};
use dvs_api::wire;
use dvs_runtime::handle::{Program, Started};
use dvs_runtime::takeover::KeptStreams;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, OnceLock};

impl Remote {
    /// The first program of a detached container, which is known by its name from now on.
    pub(super) fn first(self: &Arc<Self>, host: &Arc<Host>, pid: u32) -> Started {
        host.enter(&self.name(), Served::Shim(Arc::clone(self)));
        let program = Arc::new(First { host: Arc::clone(host), remote: Arc::clone(self) });
        Started { container: self.name(), pid, warnings: Vec::new(), terminal: None, program }
    }

    /// Goes on with a detached container of an earlier daemon, as [`Host::adopt`].
    pub(crate) fn adopt(
        self: &Arc<Self>,
        host: &Arc<Host>,
        name: &str,
    ) -> Result<(Started, KeptStreams), Failure> {
        let streams = self
            .claim()
            .ok_or_else(|| Failure::new("its shim no longer has its standard streams"))?;
        // The daemon may have died in the middle of a renaming: the record counts.
        self.rename(name);
        let pid = self.facts().and_then(|facts| facts.pid).unwrap_or(0);
        Ok((self.first(host, pid), streams))
    }

    /// Runs a program with the daemon in the place of a command.
    pub(crate) fn exec_for_daemon(
        &self,
        program: ProgramOptions,
        descriptors: &[OwnedFd],
    ) -> Result<Started, Failure> {
        let (stream, theirs) = UnixStream::pair().map_err(|error| self.failure(&error.into()))?;
        self.exec(program, descriptors, theirs.as_fd())?;
        drop(theirs);
        match wire::receive(&stream).map_err(|error| self.failure(&error))? {
            (Response::Started { container, pid, warnings }, mut terminal) => {
                let program = Arc::new(Further { stream, ended: OnceLock::new() });
                Ok(Started { container, pid, warnings, terminal: terminal.pop(), program })
            }
            (Response::Failed(failure), _) => Err(failure),
            _ => Err(Failure::new("a shim gave an unexpected answer")),
        }
    }
}

struct First {
    host: Arc<Host>,
    remote: Arc<Remote>,
}

impl Program for First {
    fn signal(&self, signal: i32, group: bool) {
        if let Err(failure) = self.remote.signal_first(signal, group) {
            log::debug!("{failure}");
        }
    }

    fn outcome(&self) -> EndedHow {
        self.remote.wait()
    }

    fn wait(&self) -> Ended {
        let how = self.outcome();
        self.host.release(self.remote.id());
        Ended { how, statistics: None }
    }

    fn end_now(&self) {
        self.remote.end();
    }

    fn abandon(&self) {
        self.remote.child.dismiss();
    }
}

struct Further {
    stream: UnixStream,
    ended: OnceLock<Ended>,
}

impl Program for Further {
    fn signal(&self, signal: i32, group: bool) {
        if let Err(error) = wire::send(&self.stream, &Request::Signal { signal, group }, &[]) {
            log::debug!("signal {signal} to a program in a shim: {error}");
        }
    }

    fn outcome(&self) -> EndedHow {
        self.wait().how
    }

    fn wait(&self) -> Ended {
        let hear = || loop {
            match wire::receive(&self.stream) {
                Ok((Response::Ended(ended), _)) => return ended,
                Ok(_) => {}
                Err(error) => {
                    return Ended { how: EndedHow::Lost(error.to_string()), statistics: None };
                }
            }
        };
        self.ended.get_or_init(hear).clone()
    }

    fn end_now(&self) {
        self.signal(libc::SIGKILL, true);
    }

    fn abandon(&self) {
        self.end_now();
    }
}
