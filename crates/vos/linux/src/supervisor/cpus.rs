//! How many CPUs there are (`sched_getaffinity`).
//!
//! Programs that count them to start as many *programs* are told those of all nodes, so `make -j$(nproc)`, `ninja` and
//! `cargo build` fill the container. All others are told those of their node: threads stay there.
//! With `--view dc` every program is told those of all nodes.

use super::Personality;
use crate::quirks::Quirk;
use dvs_sys::seccomp::Notification;
use dvs_sys::task::{self, TaskStatus};

/// Bytes of a word of the mask.
const WORD: usize = size_of::<u64>();

/// A mask with the first CPUs, of whole words; with as many as fit into `room` bytes.
fn mask(cpus: usize, room: usize) -> Vec<u8> {
    let length = cpus.div_ceil(8).next_multiple_of(WORD).min(room);
    (0..length).map(|byte| ((1_u16 << cpus.saturating_sub(byte * 8).min(8)) - 1) as u8).collect()
}

impl Personality {
    /// The CPUs of all nodes that take programs.
    #[must_use]
    pub fn all_cpus(&self) -> usize {
        self.placement.lock().unwrap().cpus()
    }

    /// Lets the call go on, unless it is one of these programs'.
    pub(crate) fn cpus_at_once(&self, call: &Notification) -> bool {
        let is_starter = |name: Vec<u8>| Quirk::CountsAllCpus.applies_to(name.trim_ascii_end());
        let native = self.machine().is_none()
            && (self.config.policy == dvs_pm::placement::Policy::Home
                || !self.is_spread()
                || !task::text(call.pid, "comm").is_ok_and(is_starter));
        if native {
            let _ = self.listener.proceed(call.id);
        }
        native
    }

    /// Answers it with the CPUs of all nodes that take programs, unless the caller was confined to some (`taskset`).
    pub(crate) fn cpus(&self, call: &Notification) {
        let [_, room, address, ..] = call.arguments;
        let room = room as u32 as usize;
        let shown = self.machine().map(|machine| usize::from(machine.cpus));
        let all = shown.unwrap_or_else(|| self.all_cpus());
        let is_told = |status: TaskStatus| {
            self.baseline().is_some_and(|baseline| baseline.has_all_cpus(&status))
                && (shown.is_some() || all > status.cpus.count_ones() as usize)
        };
        let mask = mask(all, room);
        let told = room > 0
            && room.is_multiple_of(WORD)
            && TaskStatus::read(call.pid).is_ok_and(is_told)
            && task::write_memory(call.pid, address, &mask).is_ok();
        // Whatever is not as it should be, the kernel says so better.
        let _ = if told {
            self.listener.answer(call.id, mask.len() as i64)
        } else {
            self.listener.proceed(call.id)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mask_has_whole_words_and_fits_its_room() {
        assert_eq!(mask(10, 128), [0xff, 3, 0, 0, 0, 0, 0, 0]);
        assert_eq!(mask(64, 128), [0xff; 8]);
        assert_eq!(mask(65, 128).len(), 16);
        assert_eq!(mask(6400, 128), [0xff; 128]);
    }
}
