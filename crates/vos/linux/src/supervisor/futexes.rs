//! Futexes in a file that programs of several nodes map: process-shared mutexes, semaphores and their kin.
//!
//! A kernel wakes only its own waiters, and futex(2) is not trapped. But whoever wakes has changed the futex's word
//! before, for which its node has taken the file's pages from this one. So when pages were taken, the words of all who
//! wait are read, which brings the pages back. Where one has changed, its thread is stopped for a moment: its call
//! then begins anew, and ends because of the other word.

use super::Personality;
use super::interruption::let_go;
use dvs_sys::guest_file::current_call;
use dvs_sys::ptrace;
use dvs_sys::task::{TaskStat, descendants, read_memory, threads};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The pause before a look: after one that has woken somebody, and at most. Nodes that all have waiters take the pages
/// from each other by their looks alone, so it is doubled each time.
const LEAST_PAUSE: Duration = Duration::from_millis(1);
const MOST_PAUSE: Duration = Duration::from_millis(64);
/// It is at least so many times as long as it took to find the waiters among all threads.
const PAUSE_FACTOR: u32 = 8;
/// So long after pages were taken the looks go on: a thread that was about to wait did not show it then.
const LAST_LOOK: Duration = Duration::from_millis(250);
/// How the names of shared mappings begin that no other node has.
const MEMORY: [&str; 3] = ["/dev/zero", "/SYSV", "/memfd:"];

/// When pages were taken last, as long as a thread looks.
#[derive(Debug, Default)]
pub(crate) struct PagesTaken(Mutex<Option<Instant>>);

/// A thread waits while the word at this address has this value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Wait {
    address: u64,
    value: u32,
}

impl Wait {
    /// Of a call that waits at a futex which other processes may have, too.
    fn of(number: i64, arguments: &[u64]) -> Option<Wait> {
        let &[address, operation, value, ..] = arguments else { return None };
        // A call with a timeout goes on as `restart_syscall` after a stop, with the registers that it had.
        let is_futex = matches!(number, libc::SYS_futex | libc::SYS_restart_syscall);
        let operation = operation as i32 & !libc::FUTEX_CLOCK_REALTIME;
        (is_futex && matches!(operation, libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET))
            .then_some(Wait { address, value: value as u32 })
    }

    fn of_thread(thread: u32) -> Option<Wait> {
        current_call(thread).and_then(|(number, arguments)| Wait::of(number, &arguments))
    }

    /// Lets the thread go on if its word has changed; whether it has. May wait for the word's page.
    fn end_if_over(self, thread: u32) -> bool {
        let mut word = [0; 4];
        let is_over = read_memory(thread, self.address, &mut word).is_ok()
            && u32::from_ne_bytes(word) != self.value
            // A stop would end some other calls with `EINTR`. One that is stopped begins anew by itself.
            && dvs_sys::text::read(format!("/proc/{thread}/maps"))
                .is_ok_and(|maps| is_in_shared_file(self.address, &maps))
            && TaskStat::read(thread).is_ok_and(|stat| stat.state == b'S')
            && Wait::of_thread(thread) == Some(self)
            && ptrace::seize(thread, 0).is_ok();
        if is_over {
            let _ = ptrace::interrupt(thread);
            let_go();
        }
        is_over
    }
}

/// By the lines of proc_pid_maps(5).
fn is_in_shared_file(address: u64, maps: &str) -> bool {
    let has_it = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        let (start, end) = words.next()?.split_once('-')?;
        let [start, end] = [start, end].map(|it| u64::from_str_radix(it, 16).ok());
        let (is_shared, path) = (words.next()?.ends_with('s'), words.nth(3)?);
        let is_file = !MEMORY.iter().any(|name| path.starts_with(name));
        Some((start?..end?).contains(&address) && is_shared && is_file)
    };
    maps.lines().any(|line| has_it(line) == Some(true))
}

fn next_pause(last: Duration, has_woken: bool, search: Duration) -> Duration {
    let pause = if has_woken { LEAST_PAUSE } else { (2 * last).min(MOST_PAUSE) };
    pause.max(PAUSE_FACTOR * search)
}

impl Personality {
    /// Another node has taken the pages of a file that is mapped here.
    pub fn pages_taken(self: &Arc<Self>) {
        let mut taken = self.pages_taken.0.lock().unwrap();
        if taken.replace(Instant::now()).is_none()
            && let Err(error) = self.thread("linux-futexes", Personality::wake_waiters)
        {
            log::error!("programs that wait at a futex in a mapped file are not woken: {error}");
            *taken = None;
        }
    }

    fn wake_waiters(self: &Arc<Self>) {
        let mut pause = LEAST_PAUSE;
        while !self.is_stopped() {
            std::thread::sleep(pause);
            let began = Instant::now();
            let all = descendants(vec![self.init, self.launcher.process()]).flat_map(threads);
            let waits: Vec<_> = all.filter_map(|it| Some((it, Wait::of_thread(it)?))).collect();
            let search = began.elapsed();
            let woken = waits.into_iter().filter(|(thread, wait)| wait.end_if_over(*thread));
            pause = next_pause(pause, woken.count() > 0, search);
            let mut taken = self.pages_taken.0.lock().unwrap();
            if taken.take_if(|at| *at + LAST_LOOK <= began).is_some() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waits_that_other_processes_can_end_count() {
        let of = |number, operation: i32| Wait::of(number, &[64, operation as u64, 1 << 32 | 2, 0]);
        let wait = Some(Wait { address: 64, value: 2 });
        let timed = libc::FUTEX_WAIT_BITSET | libc::FUTEX_CLOCK_REALTIME;
        assert_eq!(of(libc::SYS_futex, libc::FUTEX_WAIT), wait);
        assert_eq!(of(libc::SYS_restart_syscall, timed), wait);
        assert_eq!(of(libc::SYS_futex, timed | libc::FUTEX_PRIVATE_FLAG), None);
        assert_eq!(of(libc::SYS_futex, libc::FUTEX_WAKE), None);
        assert_eq!(of(libc::SYS_read, libc::FUTEX_WAIT), None);
        assert_eq!(Wait::of(libc::SYS_futex, &[64]), None);
    }

    #[test]
    fn only_words_in_shared_files_count() {
        let maps = "1000-2000 rw-s 00000000 00:2e 8    /srv/a b\n\
                    2000-3000 rw-p 00000000 00:2e 8    /srv/a b\n\
                    3000-4000 rw-s 00000000 00:01 9    /dev/zero (deleted)\n\
                    4000-5000 rw-p 00000000 00:00 0\n";
        let found = [0xfff, 0x1000, 0x1ffc, 0x2000, 0x3000, 0x4000];
        let found = found.map(|address| is_in_shared_file(address, maps));
        assert_eq!(found, [false, true, true, false, false, false]);
    }

    #[test]
    fn looks_become_rare_while_they_wake_nobody_or_take_long() {
        let pauses = std::iter::successors(Some(LEAST_PAUSE), |last| {
            Some(next_pause(*last, false, Duration::ZERO))
        });
        let pauses: Vec<u128> = pauses.take(9).map(|pause| pause.as_millis()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 64, 64]);
        assert_eq!(next_pause(MOST_PAUSE, true, Duration::ZERO), LEAST_PAUSE);
        assert_eq!(next_pause(LEAST_PAUSE, true, MOST_PAUSE), PAUSE_FACTOR * MOST_PAUSE);
    }
}
