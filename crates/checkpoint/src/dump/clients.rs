//! Lets a busy server empty its queue of connections, by stopping its clients first.

use crate::tracee::Tracee;
use crate::{Sandbox, proc};
use dvs_sys::inet::SocketInfo;
use dvs_sys::task::TaskStat;
use dvs_sys::{listener, poll, process, task};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// How long the servers may take.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Processes that were stopped before the rest of their trees. Dropping this resumes them.
#[derive(Default)]
pub struct Clients(Vec<Tracee>);

fn has_connections(listener: &OwnedFd) -> bool {
    poll::one(listener, libc::POLLIN, Some(Duration::ZERO)) == Ok(libc::POLLIN)
}

/// Duplicates of the listening sockets of a process.
#[must_use]
pub fn listeners(process: u32) -> Vec<OwnedFd> {
    sockets(process).into_iter().filter(listener::listens).collect()
}

/// Whether a server has shut a Unix connection to the process down, and may be waiting for the process to close it.
fn has_half_closed_connection(process: u32) -> bool {
    sockets(process).iter().any(|socket| {
        SocketInfo::of(socket).is_ok_and(|it| it.family == libc::AF_UNIX)
            && poll::one(socket, libc::POLLRDHUP, Some(Duration::ZERO)) == Ok(libc::POLLRDHUP)
    })
}

fn sockets(process: u32) -> Vec<OwnedFd> {
    let Ok(handle) = process::pidfd_open(process) else { return Vec::new() };
    let sockets =
        proc::descriptors(process).into_iter().filter(|(_, link)| link.starts_with(b"socket:"));
    sockets.filter_map(|(number, _)| task::duplicate_descriptor(&handle, number).ok()).collect()
}

impl Clients {
    /// Stops the processes of these trees that have no listener, and waits briefly until no connection waits.
    #[must_use]
    pub fn stop(sandbox: &dyn Sandbox, roots: &[u32]) -> Clients {
        let (began, mut clients) = (Instant::now(), Clients::default());
        while began.elapsed() < TIMEOUT {
            clients.0.retain(|client| !has_half_closed_connection(client.pid));
            let running = task::descendants(roots.to_vec())
                .filter(|process| TaskStat::read(*process).is_ok_and(|it| it.state != b'Z'))
                .filter(|process| clients.0.iter().all(|it| it.pid != *process));
            let all = Vec::from_iter(running.map(|process| (process, listeners(process))));
            let is_busy = |listeners: &[OwnedFd]| listeners.iter().any(has_connections);
            // A proxy is a client too.
            let is_client =
                |own: &[OwnedFd]| own.is_empty() || began.elapsed() > TIMEOUT / 2 && !is_busy(own);
            if !all.iter().any(|(_, own)| is_busy(own))
                && all.iter().all(|(_, own)| !own.is_empty())
                || all.iter().all(|(_, own)| own.is_empty())
            {
                break;
            }
            // One that runs may be about to send a request that its server waits for.
            let sleeps = |process| TaskStat::read(process).is_ok_and(|it| it.state == b'S');
            for (process, _) in
                all.iter().filter(|(process, own)| is_client(own) && sleeps(*process))
            {
                // The freeze reports a process that cannot be stopped.
                clients.0.extend(Tracee::seize(*process, sandbox.cookie()));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        clients
    }

    /// Stops a process, unless it is stopped already.
    pub(super) fn seize(&mut self, process: u32, cookie: u64) -> crate::Result<Tracee> {
        match self.0.iter().position(|tracee| tracee.pid == process) {
            Some(index) => Ok(self.0.swap_remove(index)),
            None => Tracee::seize(process, cookie),
        }
    }
}
