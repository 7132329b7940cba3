//! Keeps unrelated processes from forking while a restore uses the sandbox's pid counter.

use crate::error::{Result, busy, failed};
use crate::partial::{has_partial_transfer, is_transferring};
use crate::tracee::Tracee;
use dvs_sys::error::SysError;
use dvs_sys::task::{self, TaskStat, TaskStatus};
use std::cell::Cell;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{PoisonError, RwLock};
use std::thread::JoinHandle;

/// Write-locked while a [`Pause`] exists.
static PAUSED: RwLock<()> = RwLock::new(());

thread_local! {
    /// This thread holds the write lock.
    static IS_TRACER: Cell<bool> = const { Cell::new(false) };
}

/// Stopped processes. Dropping this resumes them.
///
/// A separate thread traces them, because only its exit releases a process that has not reached its stop.
pub struct Pause {
    requests: Option<Sender<(u32, bool)>>,
    results: Receiver<Result<()>>,
    tracer: Option<JoinHandle<()>>,
}

impl Pause {
    /// Starts with no process. `cookie` is that of [`Tracee::seize`].
    ///
    /// # Errors
    /// No thread can be started.
    pub fn new(cookie: u64) -> Result<Pause> {
        let ((requests, processes), (answers, results)) = (channel::<(u32, bool)>(), channel());
        let trace = move || {
            let mut stopped = Vec::new();
            IS_TRACER.set(true);
            let _paused = PAUSED.write().unwrap_or_else(PoisonError::into_inner);
            let _ = answers.send(Ok(()));
            for (process, has_own_filter) in processes {
                let result = Tracee::stop(process, cookie).map(|mut tracee| {
                    if !has_own_filter && has_partial_transfer(&tracee) {
                        let _ = tracee.prepare_calls();
                    }
                    stopped.push(tracee);
                });
                let _ = answers.send(if cannot_fork(process) { Ok(()) } else { result });
            }
        };
        let tracer = std::thread::Builder::new().name("pause".into()).spawn(trace);
        let tracer = tracer.map_err(|error| failed(format!("cannot start a thread: {error}")))?;
        let _ = results.recv();
        Ok(Pause { requests: Some(requests), results, tracer: Some(tracer) })
    }

    /// Runs `start`, which lets a process run, while no pause exists. A pause could not know of that process.
    ///
    /// Calls must not be nested.
    pub fn after_all<T>(start: impl FnOnce() -> T) -> T {
        let _running = (!IS_TRACER.get()).then(|| PAUSED.read());
        start()
    }

    /// Like [`Pause::after_all`], but leaves any waiting to another thread.
    pub fn defer(start: impl FnOnce() + Clone + Send + 'static) {
        if let Ok(_running) = PAUSED.try_read() {
            return start();
        }
        let later = move || Pause::after_all(start);
        if std::thread::Builder::new().name("after-pause".into()).spawn(later.clone()).is_err() {
            later();
        }
    }

    /// Stops one more process. No call is injected if it has a seccomp filter of its own, which might kill it for that.
    ///
    /// # Errors
    /// The process keeps running.
    pub fn add(&self, process: u32, has_own_filter: bool) -> Result<()> {
        if has_own_filter && is_transferring(process) {
            return busy("it has a seccomp filter of its own, and waits in a transfer");
        }
        let sent = self
            .requests
            .as_ref()
            .and_then(|requests| requests.send((process, has_own_filter)).ok());
        sent.and_then(|()| self.results.recv().ok())
            .ok_or_else(|| failed("its tracer has ended"))?
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.requests = None;
        let _ = self.tracer.take().map(JoinHandle::join);
    }
}

/// Whether a process is ending, is stopped, or will stop before its next system call.
fn cannot_fork(process: u32) -> bool {
    // The files of a task that is being reaped do not parse, which gives `EIO`.
    let is_gone = |error: SysError| [libc::ESRCH, libc::EIO].contains(&error.errno);
    let status = match TaskStatus::read(process) {
        Ok(status) => status,
        Err(error) => return is_gone(error),
    };
    let is_interrupted =
        || TaskStatus::read(status.tracer).is_ok_and(|it| it.process == std::process::id());
    // An exiting task loses its memory, and with it the ability to be stopped, well before it is a zombie.
    let is_ending = |thread| {
        let is_killed = |it: TaskStatus| it.pending & 1 << (libc::SIGKILL - 1) != 0;
        TaskStatus::read(thread).map_or_else(is_gone, is_killed)
            || TaskStat::read(thread).map_or_else(is_gone, |it| it.exiting)
    };
    // The list of threads is also empty if it cannot be read.
    let are_all_threads_exiting = || match Vec::from_iter(task::threads(process)) {
        threads if threads.is_empty() => TaskStatus::read(process).is_err_and(is_gone),
        threads => threads.into_iter().all(is_ending),
    };
    status.state == b'T' || status.threads == 1 && is_interrupted() || are_all_threads_exiting()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn a_process_that_is_freeing_its_memory_counts_as_paused() {
        // Freeing 200 MB takes long enough to be seen in most runs.
        let script = "$| = 1; $text = 'x' x 1e8; $text .= 'y'; print 1; kill 9, $$";
        for _ in 0..3 {
            let mut child =
                Command::new("perl").args(["-e", script]).stdout(Stdio::piped()).spawn().unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            while !TaskStat::read(child.id()).unwrap().exiting {
                std::thread::yield_now();
            }
            Pause::new(0).unwrap().add(child.id(), false).unwrap();
            child.wait().unwrap();
        }
    }
}
