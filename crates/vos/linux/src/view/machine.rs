//! The CPUs and memory of all nodes as one machine, for `--view dc`.
//!
//! The container's home adds them up and tells every node, so reading them never waits for the network.

use crate::supervisor::Personality;
use dvs_container::view::ViewRequest;
use dvs_sys::seccomp::Notification;
use dvs_sys::{clock, task, text};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Most CPUs that are shown: the size of the C library's `cpu_set_t`.
pub(super) const MAX_CPUS: u16 = 1024;
/// Available memory is rounded down to this, so that an idle container's view does not change all the time.
const GRAIN: u64 = 1 << 20;

/// What programs are shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub(crate) cpus: u16,
    pub(crate) memory: Memory,
}

impl Machine {
    /// A machine with at least one CPU.
    #[must_use]
    pub fn new(cpus: usize, memory: Memory) -> Machine {
        let cpus = u16::try_from(cpus).unwrap_or(MAX_CPUS).clamp(1, MAX_CPUS);
        Machine { cpus, memory: Memory { available: memory.available / GRAIN * GRAIN, ..memory } }
    }
}

/// Bytes of memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    /// All of it.
    pub total: u64,
    /// What programs can still get.
    pub available: u64,
}

impl Memory {
    /// That of this node's host.
    #[must_use]
    pub fn of_host() -> Memory {
        let meminfo = text::read("/proc/meminfo").unwrap_or_default();
        Memory { total: bytes(&meminfo, "MemTotal:"), available: bytes(&meminfo, "MemAvailable:") }
    }

    /// What a limit leaves of it, when `used` bytes count against that limit.
    #[must_use]
    pub fn within(self, limit: u64, used: u64) -> Memory {
        self.at_most(Memory { total: limit, available: limit.saturating_sub(used) })
    }

    /// The smaller value of each field.
    #[must_use]
    pub fn at_most(self, other: Memory) -> Memory {
        Memory {
            total: self.total.min(other.total),
            available: self.available.min(other.available),
        }
    }
}

impl std::ops::Add for Memory {
    type Output = Memory;

    fn add(self, other: Memory) -> Memory {
        Memory { total: self.total + other.total, available: self.available + other.available }
    }
}

/// A field of `/proc/meminfo`.
fn bytes(meminfo: &str, key: &str) -> u64 {
    let value = meminfo.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
    value.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) << 10
}

/// The bytes of a `struct sysinfo` (sysinfo(2)) with this memory. Everything else is the node's, as in `/proc`.
fn sysinfo(memory: Memory, uptime: u64, loadavg: &str, meminfo: &str) -> Vec<u8> {
    let field = |index| loadavg.split([' ', '/']).nth(index)?.parse::<f64>().ok();
    let load = |index| (field(index).unwrap_or(0.0) * f64::from(1 << 16)) as u64;
    let tasks = u64::from(field(4).unwrap_or(0.0) as u16);
    let [shared, swap, free_swap] =
        ["Shmem:", "SwapTotal:", "SwapFree:"].map(|it| bytes(meminfo, it));
    let (buffers, high, unit) = (0, 0, 1);
    let times = [uptime, load(0), load(1), load(2)];
    let sizes = [memory.total, memory.available, shared, buffers, swap, free_swap];
    let words = times.into_iter().chain(sizes).chain([tasks, high, high, unit]);
    words.flat_map(u64::to_le_bytes).collect()
}

/// Seconds since boot, in a thread's time namespace.
fn uptime(thread: u32) -> u64 {
    let offsets = text::read(format!("/proc/{thread}/timens_offsets")).unwrap_or_default();
    let own = text::read("/proc/self/timens_offsets").unwrap_or_default();
    let seconds = |offsets: &str| {
        let line = offsets.lines().find_map(|line| line.strip_prefix("boottime"));
        line.and_then(|it| it.split_whitespace().next()?.parse::<i64>().ok()).unwrap_or(0)
    };
    u64::try_from(clock::boot() / 1_000_000_000 + seconds(&offsets) - seconds(&own)).unwrap_or(0)
}

impl Personality {
    /// Answers `sysinfo`, from which the C library takes the size of memory.
    pub(crate) fn sysinfo(&self, call: &Notification) {
        let read = |path| text::read(path).unwrap_or_default();
        let told = self.machine().is_some_and(|Machine { memory, .. }| {
            let answer =
                sysinfo(memory, uptime(call.pid), &read("/proc/loadavg"), &read("/proc/meminfo"));
            task::write_memory(call.pid, call.arguments[0], &answer).is_ok()
        });
        // The kernel reports a bad address.
        let _ =
            if told { self.listener.answer(call.id, 0) } else { self.listener.proceed(call.id) };
    }

    /// Shows programs this machine from now on. A container that is confined to one node keeps seeing that node.
    pub fn show_machine(self: &Arc<Self>, machine: Machine) {
        if !self.config.traps || self.view.machine.lock().unwrap().replace(machine).is_some() {
            return;
        }
        if *self.view.mounted.get_or_init(|| self.begin_view())
            && let Err(errno) = self.launcher.view(ViewRequest::Machine)
        {
            let error = std::io::Error::from_raw_os_error(errno);
            log::warn!("/proc and /sys show node {} alone: {error}", self.config.node);
        }
    }

    /// The machine that programs are shown, if it is not this node.
    pub(crate) fn machine(&self) -> Option<Machine> {
        *self.view.machine.lock().unwrap()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::mem::offset_of;

    #[test]
    fn sysinfo_has_the_layout_of_the_c_library() {
        let memory = Memory { total: 9, available: 5 };
        let bytes = sysinfo(memory, 7, "0.50 0.00 2.00 1/321 99\n", "SwapFree: 3 kB\n");
        assert_eq!(bytes.len(), size_of::<libc::sysinfo>());
        let at = |offset: usize| u32::from_le_bytes(bytes[offset..][..4].try_into().unwrap());
        assert_eq!(at(offset_of!(libc::sysinfo, loads)), 1 << 15);
        assert_eq!(at(offset_of!(libc::sysinfo, totalram)), 9);
        assert_eq!(at(offset_of!(libc::sysinfo, freeswap)), 3 << 10);
        assert_eq!(at(offset_of!(libc::sysinfo, procs)), 321);
        assert_eq!(at(offset_of!(libc::sysinfo, mem_unit)), 1);
    }
}
