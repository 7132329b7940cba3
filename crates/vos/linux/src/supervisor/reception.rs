//! Receiving trapped calls: one thread waits, the others work or wait for their turn.

use super::Personality;
use dvs_checkpoint::announced_call;
use dvs_sys::call_stub::FLAG_CALLS;
use dvs_sys::descriptor::{Poll, poll};
use dvs_sys::error::SysError;
use dvs_sys::poll::EventFd;
use dvs_sys::seccomp::{Notification, Reception as Received};
use dvs_sys::task::TaskStatus;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex};

/// Most threads that receive and carry through trapped calls.
pub(crate) const MAX_RECEIVERS: usize = 32;

#[derive(Debug, Default)]
struct State {
    /// Somebody waits for calls.
    led: bool,
    threads: usize,
    idle: usize,
    ended: bool,
}

/// Who waits for trapped calls.
#[derive(Debug, Default)]
pub(crate) struct Reception {
    state: Mutex<State>,
    turn: Condvar,
    /// The node chosen for a call that its receiver carries through next.
    chosen: Mutex<std::collections::HashMap<u64, u16>>,
    /// Interrupts the wait, when the reception ends or has a second listener.
    wake: std::sync::OnceLock<EventFd>,
    /// The second listener has hung up, because no task has its filter any more.
    lost_second: AtomicBool,
    /// Which listener is served when both have calls.
    prefers_second: AtomicBool,
}

impl Reception {
    pub(crate) fn choose(&self, call: u64, node: u16) {
        self.chosen.lock().unwrap().insert(call, node);
    }

    pub(crate) fn chosen(&self, call: u64) -> Option<u16> {
        self.chosen.lock().unwrap().remove(&call)
    }
}

/// Whether an argument is a pid of a namespace within the container's, which means nothing to us.
fn names_nested_pid(call: &Notification, argument: usize) -> bool {
    call.arguments[argument] as i32 != 0
        && TaskStatus::read(call.pid).is_ok_and(|status| status.ns_process.len() > 2)
}

impl Personality {
    pub(crate) fn begin_reception(self: &Arc<Self>) -> Result<(), SysError> {
        let _ = self.reception.wake.set(EventFd::new()?);
        self.reception.state.lock().unwrap().threads += 1;
        self.thread("linux-traps", Personality::receive_calls)
    }

    pub(crate) fn end_reception(&self) {
        self.reception.state.lock().unwrap().ended = true;
        self.reception.turn.notify_all();
        self.wake_reception();
    }

    pub(super) fn wake_reception(&self) {
        if let Some(wake) = self.reception.wake.get() {
            let _ = wake.signal();
        }
    }

    fn receive_calls(self: &Arc<Self>) {
        while self.take_lead() {
            let work = self.lead();
            self.give_lead(work.is_none());
            if let Some(call) = work {
                self.carry_through_call(&call);
                if let Some(calls) = &self.lasting {
                    calls.lock().unwrap().answered(call.id);
                }
            }
        }
    }

    fn take_lead(&self) -> bool {
        let mut state = self.reception.state.lock().unwrap();
        while state.led && !state.ended {
            state.idle += 1;
            state = self.reception.turn.wait(state).unwrap();
            state.idle -= 1;
        }
        if state.ended {
            state.threads -= 1;
            return false;
        }
        state.led = true;
        true
    }

    /// Hands the waiting on: to a thread that has nothing to do, else to a new one.
    fn give_lead(self: &Arc<Self>, ended: bool) {
        let mut state = self.reception.state.lock().unwrap();
        state.led = false;
        state.ended |= ended;
        if state.ended {
            self.reception.turn.notify_all();
        } else if state.idle > 0 {
            // Whoever is woken would only wait for the lock.
            drop(state);
            self.reception.turn.notify_one();
        } else if state.threads < MAX_RECEIVERS {
            state.threads += 1;
            drop(state);
            if self.thread("linux-traps", Personality::receive_calls).is_err() {
                // Whoever finishes first waits for the next call.
                self.reception.state.lock().unwrap().threads -= 1;
            }
        }
    }

    /// Answers calls until one needs more; `None` when no program is left that could make one.
    fn lead(self: &Arc<Self>) -> Option<Notification> {
        let wake = self.reception.wake.get()?;
        loop {
            let second =
                self.listener.second().filter(|_| !self.reception.lost_second.load(Relaxed));
            let mut waits =
                [self.listener.as_fd(), wake.as_fd(), second.unwrap_or(&self.listener).as_fd()]
                    .map(Poll::readable);
            if poll(&mut waits[..2 + usize::from(second.is_some())], None).is_err() {
                continue;
            }
            let [calls, woken, second_calls] = waits.map(|wait| wait.ready);
            if woken != 0 {
                let _ = wake.clear();
            }
            if self.is_stopped() || woken != 0 && self.reception.state.lock().unwrap().ended {
                return None;
            }
            if second_calls & (libc::POLLHUP | libc::POLLNVAL) != 0 {
                self.reception.lost_second.store(true, Relaxed);
            }
            // They take turns, so that neither starves the other.
            let prefers_second = self.reception.prefers_second.fetch_not(Relaxed);
            let listener = match second.filter(|_| second_calls & libc::POLLIN != 0) {
                Some(second) if prefers_second || calls & libc::POLLIN == 0 => second,
                _ if calls & libc::POLLIN != 0 => &self.listener,
                _ if calls & (libc::POLLHUP | libc::POLLERR | libc::POLLNVAL) != 0 => return None,
                _ => continue,
            };
            let received = match &self.lasting {
                Some(calls) => calls.lock().unwrap().receive(&self.listener),
                None => listener.receive(),
            };
            match received {
                Ok(Received::Call(call)) => {
                    let answered = !self.may_overtake_output(&call) && self.answer_at_once(&call);
                    if let Some(calls) = &self.lasting {
                        calls.lock().unwrap().leave_seat(call.id, answered);
                    }
                    if !answered {
                        return Some(call);
                    }
                }
                Ok(Received::Nothing) => {}
                Err(_) => return None,
            }
        }
    }

    /// Answers a call if that needs no waiting; false if it does.
    fn answer_at_once(self: &Arc<Self>, call: &Notification) -> bool {
        match i64::from(call.number) {
            _ if call.arguments[5] == self.injection_cookie() => {
                let _ = self.listener.proceed(call.id);
            }
            number if number == i64::from(dvs_sys::ghost::REPORT_CALL) => self.report(call),
            libc::SYS_execve | libc::SYS_execveat => return self.exec_at_once(call),
            libc::SYS_kill => return self.kill_at_once(call),
            libc::SYS_pidfd_send_signal => return self.pidfd_signal_at_once(call),
            libc::SYS_pidfd_open => return self.pidfd_open_at_once(call),
            libc::SYS_rt_sigqueueinfo => return self.queue_at_once(call),
            libc::SYS_getppid if let Some(number) = announced_call(call.pid, call.instruction) => {
                return if FLAG_CALLS.contains(&number) {
                    self.check_flags_at_once(call)
                } else {
                    self.check_start_at_once(call, number)
                };
            }
            libc::SYS_getppid
            | libc::SYS_getpgid
            | libc::SYS_getpgrp
            | libc::SYS_getsid
            | libc::SYS_setpgid
            | libc::SYS_setsid => return self.identity_at_once(call),
            libc::SYS_prctl => return self.prctl_at_once(call),
            libc::SYS_prlimit64 | libc::SYS_setpriority | libc::SYS_getpriority => {
                return self.setting_at_once(call);
            }
            libc::SYS_getrusage | libc::SYS_times => return self.usage_at_once(call),
            libc::SYS_sched_getaffinity => return self.cpus_at_once(call),
            libc::SYS_socket | libc::SYS_sysinfo => return false,
            libc::SYS_sync | libc::SYS_syncfs | libc::SYS_sync_file_range => return false,
            libc::SYS_pwritev2 | libc::SYS_io_setup => self.announce_writer(call),
            libc::SYS_tkill | libc::SYS_tgkill => return self.terminal_at_once(call),
            libc::SYS_flock => self.flock(call),
            libc::SYS_lseek | libc::SYS_sendfile | libc::SYS_splice | libc::SYS_copy_file_range => {
                return self.seek_at_once(call);
            }
            libc::SYS_sendmsg | libc::SYS_sendmmsg => return self.send_at_once(call),
            libc::SYS_ioctl | libc::SYS_fcntl => return self.terminal_at_once(call),
            libc::SYS_shutdown => return self.shutdown_at_once(call),
            _ => return self.shared_at_once(call),
        }
        true
    }

    /// Whether a call sends a signal while output of this node is still being relayed.
    fn may_overtake_output(&self, call: &Notification) -> bool {
        self.sends_signal(call) && self.connections.iter().any(|it| it.has_unflushed_output())
    }

    /// A ghost's signals do not count, because its program's node has flushed the output.
    fn sends_signal(&self, call: &Notification) -> bool {
        let calls = [libc::SYS_kill, libc::SYS_rt_sigqueueinfo, libc::SYS_pidfd_send_signal];
        calls.contains(&call.number.into())
            && call.arguments[1] as i32 != 0
            && call.arguments[5] != self.injection_cookie()
            && self.ghosts.lock().unwrap().pid_of(call.pid).is_none()
    }

    fn carry_through_call(self: &Arc<Self>, call: &Notification) {
        if self.sends_signal(call) {
            self.connections.iter().for_each(|it| it.flush_before_signal(call.pid));
            if self.answer_at_once(call) {
                return;
            }
        }
        match i64::from(call.number) {
            libc::SYS_execve | libc::SYS_execveat => self.exec(call),
            libc::SYS_kill
            | libc::SYS_rt_sigqueueinfo
            | libc::SYS_pidfd_open
            | libc::SYS_prlimit64
            | libc::SYS_getpgid
            | libc::SYS_getsid
                if names_nested_pid(call, 0) =>
            {
                let _ = self.listener.proceed(call.id);
            }
            libc::SYS_setpriority | libc::SYS_getpriority if names_nested_pid(call, 1) => {
                let _ = self.listener.proceed(call.id);
            }
            libc::SYS_kill => self.kill(call),
            libc::SYS_tkill | libc::SYS_tgkill => self.raise(call),
            libc::SYS_pidfd_send_signal => self.pidfd_signal(call),
            libc::SYS_pidfd_open => self.pidfd_open(call),
            libc::SYS_rt_sigqueueinfo => self.queue(call),
            libc::SYS_getppid if let Some(number) = announced_call(call.pid, call.instruction) => {
                if FLAG_CALLS.contains(&number) {
                    self.check_flags(call);
                } else {
                    self.check_start(call, number);
                }
            }
            libc::SYS_getppid
            | libc::SYS_getpgid
            | libc::SYS_getpgrp
            | libc::SYS_getsid
            | libc::SYS_setpgid
            | libc::SYS_setsid
            | libc::SYS_prctl => self.identity(call),
            libc::SYS_prlimit64 | libc::SYS_setpriority | libc::SYS_getpriority => {
                self.setting(call);
            }
            libc::SYS_getrusage | libc::SYS_times => self.usage(call),
            libc::SYS_sched_getaffinity => self.cpus(call),
            libc::SYS_sysinfo => self.sysinfo(call),
            libc::SYS_lseek | libc::SYS_sendfile | libc::SYS_splice | libc::SYS_copy_file_range => {
                self.seek(call);
            }
            libc::SYS_sendmsg | libc::SYS_sendmmsg => self.send_proxies(call),
            libc::SYS_socket => self.socket_for_lists(call),
            libc::SYS_sync | libc::SYS_syncfs | libc::SYS_sync_file_range => self.sync(call),
            libc::SYS_ioctl => self.terminal(call),
            libc::SYS_fcntl => self.stops_waiting(call),
            libc::SYS_shutdown => self.shutdown(call),
            _ => self.shared(call),
        }
    }
}
