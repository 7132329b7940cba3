//! The files of `/proc` and `/sys/devices/system/cpu` that describe a [`Machine`]. Pure.
//!
//! Every CPU is a core of its own in one package. Its model and times are those of one of the node's real CPUs.

use super::machine::{MAX_CPUS, Machine};
use dvs_container::view::{MACHINE, number};
use std::fmt::Write;

/// Every name, by its folder. The folder of a CPU is `cpu` with its number.
const NAMES: [(&str, &str); 18] = [
    ("", MACHINE[0].0),
    ("", MACHINE[1].0),
    ("", MACHINE[2].0),
    ("", MACHINE[3].0),
    ("cpus", "kernel_max"),
    ("cpus", "offline"),
    ("cpus", "online"),
    ("cpus", "possible"),
    ("cpus", "present"),
    ("cpus", "cpu"),
    ("cpu", "topology"),
    ("topology", "core_id"),
    ("topology", "core_cpus_list"),
    ("topology", "core_siblings"),
    ("topology", "core_siblings_list"),
    ("topology", "physical_package_id"),
    ("topology", "thread_siblings"),
    ("topology", "thread_siblings_list"),
];

/// A file or folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Item {
    /// An index into [`NAMES`].
    pub(super) name: u8,
    /// The CPU that it belongs to, or 0.
    pub(super) cpu: u16,
}

impl Item {
    /// One of [`MACHINE`].
    pub(super) fn in_root(name: &[u8]) -> Option<Item> {
        Item::find("", name, 0)
    }

    fn find(folder: &str, name: &[u8], cpu: u16) -> Option<Item> {
        let index = NAMES.iter().position(|it| it.0 == folder && it.1.as_bytes() == name)?;
        Some(Item { name: u8::try_from(index).ok()?, cpu })
    }

    fn name(self) -> &'static str {
        NAMES.get(usize::from(self.name)).map_or("?", |it| it.1)
    }

    pub(super) fn is_folder(self) -> bool {
        NAMES.iter().any(|(folder, _)| *folder == self.name())
    }

    pub(super) fn child(self, name: &[u8]) -> Option<Item> {
        match name.strip_prefix(b"cpu") {
            Some(digits) => {
                let cpu = u16::try_from(number(digits)?).ok().filter(|it| *it < MAX_CPUS)?;
                Item::find(self.name(), b"cpu", cpu)
            }
            None => Item::find(self.name(), name, self.cpu),
        }
    }

    /// The names in a folder.
    pub(super) fn names(self, machine: Machine) -> Vec<Vec<u8>> {
        let expand = |name: &str| match name {
            "cpu" => (0..machine.cpus).map(|cpu| format!("cpu{cpu}").into_bytes()).collect(),
            _ => vec![name.as_bytes().to_vec()],
        };
        NAMES.iter().filter(|it| it.0 == self.name()).flat_map(|it| expand(it.1)).collect()
    }

    /// The content of a file. `host` reads one of the node's own files.
    pub(super) fn text(self, machine: Machine, host: impl Fn(&str) -> String) -> String {
        let Machine { cpus, memory } = machine;
        // Programs size arrays by this and index them with `sched_getcpu`, which returns the node's real numbers.
        let possible = || {
            let real = host("/sys/devices/system/cpu/possible");
            let last = real.trim().rsplit(['-', ',']).next().and_then(|it| it.parse::<u16>().ok());
            cpus.max(last.unwrap_or(0) + 1)
        };
        let line = match self.name() {
            "cpuinfo" => return cpuinfo(&host("/proc/cpuinfo"), cpus),
            "stat" => return stat(&host("/proc/stat"), cpus),
            "meminfo" => return meminfo(&host("/proc/meminfo"), memory.total, memory.available),
            "kernel_max" => (possible().max(MAX_CPUS) - 1).to_string(),
            "offline" => list(cpus..possible()),
            "possible" => list(0..possible()),
            "online" | "present" | "core_siblings_list" => list(0..cpus),
            "core_siblings" => mask(0..cpus),
            "thread_siblings" => mask(self.cpu..self.cpu + 1),
            "physical_package_id" => "0".to_owned(),
            _ => self.cpu.to_string(),
        };
        line + "\n"
    }
}

/// The list format of cpuset(7).
fn list(cpus: std::ops::Range<u16>) -> String {
    match cpus.len() {
        0 => String::new(),
        1 => cpus.start.to_string(),
        _ => format!("{}-{}", cpus.start, cpus.end - 1),
    }
}

/// The mask format of cpuset(7).
fn mask(cpus: std::ops::Range<u16>) -> String {
    let word = |index: u16| {
        let bits = (0..32).filter(|bit| cpus.contains(&(index * 32 + bit)));
        format!("{:08x}", bits.fold(0_u32, |word, bit| word | 1 << bit))
    };
    (0..cpus.end.div_ceil(32)).rev().map(word).collect::<Vec<_>>().join(",")
}

fn cpuinfo(real: &str, cpus: u16) -> String {
    let mut text = String::new();
    for (cpu, block) in (0..cpus).zip(real.split_terminator("\n\n").cycle()) {
        for line in block.lines() {
            let (key, _) = line.split_once(':').unwrap_or_default();
            let _ = match key.trim_end() {
                "processor" | "core id" | "apicid" | "initial apicid" => {
                    writeln!(text, "{key}: {cpu}")
                }
                "siblings" | "cpu cores" => writeln!(text, "{key}: {cpus}"),
                "physical id" => writeln!(text, "{key}: 0"),
                _ => writeln!(text, "{line}"),
            };
        }
        text.push('\n');
    }
    text
}

fn stat(real: &str, cpus: u16) -> String {
    let (times, rest): (Vec<&str>, Vec<&str>) = real.lines().partition(|it| it.starts_with("cpu"));
    let each = times.iter().skip(1).filter_map(|line| line.split_once(' ')).cycle();
    let each = (0..cpus).zip(each).map(|(cpu, (_, times))| format!("cpu{cpu} {times}\n"));
    let whole = |line: &&str| format!("{line}\n");
    times.first().map(whole).into_iter().chain(each).chain(rest.iter().map(whole)).collect()
}

/// Caches count as free, so that every way of computing the used memory gives the same result.
fn meminfo(real: &str, total: u64, available: u64) -> String {
    let line = |line: &str| {
        let key = line.split_inclusive(':').next().unwrap_or_default();
        let bytes = match key {
            "MemTotal:" => total,
            "MemFree:" | "MemAvailable:" => available,
            "Buffers:" | "Cached:" | "SReclaimable:" => 0,
            _ => return format!("{line}\n"),
        };
        format!("{key:<16}{:>8} kB\n", bytes >> 10)
    };
    real.lines().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::super::machine::Memory;
    use super::*;

    fn read(path: &str, cpus: usize, real: &str) -> Option<String> {
        let mut names = path.split('/').map(str::as_bytes);
        let root = Item::in_root(names.next()?)?;
        let machine = Machine::new(cpus, Memory { total: 8 << 20, available: 3 << 20 });
        Some(names.try_fold(root, Item::child)?.text(machine, |_| real.to_owned()))
    }

    #[test]
    fn the_real_cpus_are_repeated_under_new_numbers() {
        let real = "processor\t: 0\nmodel\t: a\ncpu cores\t: 1\n\n";
        let block = |cpu| format!("processor\t: {cpu}\nmodel\t: a\ncpu cores\t: 2\n\n");
        assert_eq!(read("cpuinfo", 2, real).unwrap(), block(0) + &block(1));
        let stat = read("stat", 3, "cpu  3 3\ncpu0 1 1\ncpu1 2 2\nbtime 7\n").unwrap();
        assert_eq!(stat, "cpu  3 3\ncpu0 1 1\ncpu1 2 2\ncpu2 1 1\nbtime 7\n");
    }

    #[test]
    fn every_real_cpu_stays_possible() {
        let lists = |cpus| {
            ["online", "offline", "possible"]
                .map(|it| read(&format!("cpus/{it}"), cpus, "0-3\n").unwrap())
        };
        assert_eq!(lists(1), ["0\n", "1-3\n", "0-3\n"]);
        assert_eq!(lists(6), ["0-5\n", "\n", "0-5\n"]);
    }

    #[test]
    fn each_cpu_has_a_topology() {
        let of = |name| read(&format!("cpus/cpu33/topology/{name}"), 34, "").unwrap();
        assert_eq!(of("core_cpus_list"), "33\n");
        assert_eq!(of("thread_siblings"), "00000002,00000000\n");
        assert_eq!(of("core_siblings"), "00000003,ffffffff\n");
        for path in ["cpus/cpu", "cpus/cpu1024", "cpus/cpu0/cpu0", "cpus/topology", "stat/online"] {
            assert_eq!(read(path, 4, ""), None, "{path}");
        }
    }

    #[test]
    fn memory_is_replaced_and_other_lines_stay() {
        let text = read("meminfo", 1, "MemTotal: 1 kB\nMemFree: 1 kB\nCached: 1 kB\nDirty: 1 kB\n");
        let words = "MemTotal: 8192 kB MemFree: 3072 kB Cached: 0 kB Dirty: 1 kB";
        assert!(text.unwrap().split_whitespace().eq(words.split(' ')));
    }
}
