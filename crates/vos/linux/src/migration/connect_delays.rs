//! Delays Unix `connect` calls while a listener moves, because its name has no socket for a moment.

use dvs_checkpoint::Queue;
use dvs_sys::guest_file::current_call;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::listener;
use dvs_sys::process::pidfd_open;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TaskStat, TaskStatus};
use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

/// Longest delay of a `connect`, in case the source is lost.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(5);
/// How long a move waits for calls that were admitted before the delay.
const ADMITTED_TIMEOUT: Duration = Duration::from_secs(1);
/// Most admitted calls that are remembered.
const MAX_ADMITTED: usize = 1024;

/// A `connect` that the kernel carries out. Its end is not reported.
#[derive(Clone, Copy)]
struct Admitted {
    thread: u32,
    number: i32,
}

impl Admitted {
    /// Whether its socket is not connected yet, and its thread may still be in the call.
    fn is_pending(self) -> bool {
        let is_in_call = |stat: TaskStat| match stat.state {
            b'R' | b'S' | b'D' => {
                current_call(self.thread).is_none_or(|it| it.0 == libc::SYS_connect)
            }
            _ => false,
        };
        let handle = || pidfd_open(TaskStatus::read(self.thread)?.process);
        let socket = || task::duplicate_descriptor(&handle()?, self.number);
        TaskStat::of_thread(self.thread).is_ok_and(is_in_call)
            && socket().is_ok_and(|socket| {
                SocketInfo::of(&socket).is_ok_and(|it| it.family == libc::AF_UNIX)
                    && !listener::listens(&socket)
                    && inet::unix_peer(&socket).is_err()
            })
    }
}

#[derive(Default)]
pub(crate) struct ConnectDelays {
    /// The deadline of each transfer, by its source and number.
    transfers: Mutex<HashMap<(u16, u64), Instant>>,
    /// Shared by the calls that are being decided, or tried on other nodes.
    deciding: RwLock<()>,
    /// The last call of each thread.
    admitted: Mutex<VecDeque<Admitted>>,
}

impl ConnectDelays {
    /// Begins or ends a delay. It begins once the calls that this node makes elsewhere have ended.
    pub(crate) fn set(&self, transfer: (u16, u64), is_active: bool) {
        let mut transfers = self.transfers.lock().unwrap();
        transfers.remove(&transfer);
        transfers.extend(is_active.then(|| (transfer, Instant::now() + MAX_DELAY)));
        drop(transfers);
        let deadline = Instant::now() + ADMITTED_TIMEOUT;
        while is_active && self.deciding.try_write().is_err() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// The permission to decide a call now, unless it must wait.
    pub(crate) fn permit(&self, call: &Notification) -> Option<RwLockReadGuard<'_, ()>> {
        self.admitted.lock().unwrap().retain(|it| it.thread != call.pid);
        let permit = self.deciding.read().unwrap();
        let mut transfers = self.transfers.lock().unwrap();
        transfers.retain(|_, deadline| Instant::now() < *deadline);
        transfers.is_empty().then_some(permit)
    }

    /// Records that the kernel carries a call out, under its permit.
    pub(crate) fn admit(&self, call: &Notification) {
        let mut admitted = self.admitted.lock().unwrap();
        admitted.truncate(MAX_ADMITTED - 1);
        admitted.push_front(Admitted { thread: call.pid, number: call.arguments[0] as i32 });
    }

    /// Lets the admitted calls reach the queues of listeners that are about to be closed.
    pub(super) fn await_admitted(&self, queues: &[Queue]) {
        let is_unix =
            |it: &&Queue| SocketInfo::of(&it.fd).is_ok_and(|it| it.family == libc::AF_UNIX);
        // A larger backlog wakes the calls that wait for room.
        let enlarge = |it: &&Queue| inet::listen(&it.fd, i32::MAX).is_ok();
        if queues.iter().filter(is_unix).filter(enlarge).count() == 0 {
            return;
        }
        let deadline = Instant::now() + ADMITTED_TIMEOUT;
        let admitted = self.admitted.lock().unwrap().clone();
        for call in admitted {
            while Instant::now() < deadline && call.is_pending() {
                std::thread::sleep(Duration::from_micros(200));
            }
        }
    }
}
