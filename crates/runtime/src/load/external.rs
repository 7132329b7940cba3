//! What else wants the CPUs of this node: programs of the host and of other containers, by the kernel's run queues
//! (`/proc/loadavg`, proc(5)).

use dvs_pm::messages::Load;

/// Counts the tasks that take CPU time from a container.
#[derive(Debug)]
pub(crate) struct Rivals {
    kernel: u64,
    /// All CPUs of the machine.
    online: u32,
    /// Tasks at the last look.
    before: Option<u32>,
}

impl Rivals {
    pub(crate) fn new() -> Self {
        let online = listed_cpus(&read("/sys/devices/system/cpu/online"));
        Rivals { kernel: kernel_id(), online, before: None }
    }

    /// The load now, where the container has `runnable` tasks and may use so many thousandths of a CPU.
    pub(crate) fn load(&mut self, runnable: u32, millicpus: u32) -> Load {
        let rivals = self.count(&read("/proc/loadavg"), runnable, millicpus).unwrap_or(0);
        Load { runnable, millicpus, rivals, kernel: self.kernel }
    }

    /// Only what is there at two looks counts; at the first, the last minute's average stands for the one before.
    fn count(&mut self, loadavg: &str, own: u32, millicpus: u32) -> Option<u32> {
        let mut fields = loadavg.split([' ', '/']);
        let hundredths: u32 = fields.next()?.replace('.', "").parse().ok()?;
        // One of them is the thread that looks.
        let now = fields.nth(2)?.parse::<u32>().ok()?.saturating_sub(own.saturating_add(1));
        let before = self.before.replace(now).unwrap_or(hundredths.saturating_add(50) / 100);
        let spare_cpus = self.online.saturating_sub(millicpus.div_ceil(1000));
        Some(now.min(before).saturating_sub(spare_cpus))
    }
}

/// A number that is equal for all nodes on this kernel.
pub(crate) fn kernel_id() -> u64 {
    let boot = read("/proc/sys/kernel/random/boot_id").replace('-', "");
    boot.get(..16).and_then(|it| u64::from_str_radix(it, 16).ok()).unwrap_or(0)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// How many a list such as `0-3,8` names (cpuset(7)).
fn listed_cpus(list: &str) -> u32 {
    let length = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(last.parse::<u32>().ok()?.checked_sub(first.parse().ok()?)? + 1)
    };
    list.trim().split(',').filter_map(length).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_stays_and_finds_no_other_cpu_is_a_rival() {
        let mut rivals = Rivals { kernel: 1, online: 4, before: None };
        assert_eq!(rivals.count("4.60 0.10 0.00 9/300 77\n", 0, 1500), Some(3));
        assert_eq!(rivals.count("4.60 0.10 0.00 9/300 77\n", 1, 1500), Some(5));
        assert_eq!(rivals.count("4.60 0.10 0.00 2/300 77\n", 4, 1500), Some(0));
        assert_eq!(
            rivals.count("4.60 0.10 0.00 9/300 77\n", 0, 1500),
            Some(0),
            "it may be a moment"
        );
        assert_eq!(rivals.count("", 0, 1500), None);
    }

    #[test]
    fn lists_of_cpus_are_counted() {
        assert_eq!(["0\n", "0-3,8,10-11\n", "", "3-1"].map(listed_cpus), [1, 7, 0, 0]);
    }
}
