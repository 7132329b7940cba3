//! Programs that look at other processes.
//!
//! From afar a process can be read in `/proc`, but not traced, and its pipes not be opened; before Linux 6.6 not even
//! that. Where a script asks for its children, they are on the node of the script: as themselves, or as their ghosts. So
//! whoever looks stays there, too. The same holds for `/dev/pts`, where one number means another terminal on each node.

use crate::quirks::Quirk;
use dvs_sys::words::Words;

/// Folders whose numbered entries are a node's own.
const NUMBERED: [&[u8]; 2] = [b"/proc/", b"/dev/pts/"];

/// Whether a program looks at other processes: by its name, or since an argument mentions the folder of one or a
/// terminal (`/proc/123/…`, `of=/dev/pts/4`).
#[must_use]
pub fn looks_at_processes(path: &[u8], arguments: &Words) -> bool {
    let is_numbered = |text: &[u8]| {
        let mut rests = NUMBERED.iter().filter_map(|folder| text.strip_prefix(*folder));
        rests.any(|rest| rest.first().is_some_and(u8::is_ascii_digit))
    };
    let of_process = |argument: &[u8]| {
        (0..argument.len()).any(|at| argument[at] == b'/' && is_numbered(&argument[at..]))
    };
    let is_script = |word: &[u8]| Quirk::InitScript.applies_to(word);
    Quirk::Observer.applies_to(path)
        || arguments.iter().any(|word| of_process(word) || is_script(word))
}

/// The pids that a program may be meant for, if it is one that sets what only a process's own node can (`taskset -p $$`).
pub fn tuned<'a>(path: &[u8], arguments: &'a Words) -> impl Iterator<Item = u32> + 'a {
    let is_tuner = Quirk::Tuner.applies_to(path);
    let numbers =
        arguments.iter().take_while(move |_| is_tuner).filter_map(dvs_container::view::number);
    // Smaller ones are classes, priorities and masks.
    numbers.filter(|pid| *pid >= dvs_pm::blocks::BLOCK)
}

/// Whether the program that a process of this name (`comm`) executes will be looked for by its binary, which a ghost
/// does not have.
#[must_use]
pub fn starts_daemons(caller: &[u8]) -> bool {
    Quirk::DaemonStarter.applies_to(caller)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observers_are_known_by_name_or_argument() {
        let looks = |path: &[u8], arguments: &[&str]| {
            looks_at_processes(path, &arguments.iter().map(|word| word.as_bytes()).collect())
        };
        assert!(looks(b"/usr/bin/pkill", &["pkill", "-P", "7"]));
        assert!(looks(b"ps", &["ps"]));
        assert!(looks(b"/bin/cat", &["cat", "/proc/12/status"]));
        assert!(!looks(b"/bin/cat", &["cat", "/proc/cpuinfo", "/proc/self/status", "/proc/"]));
        assert!(looks(b"/bin/sh", &["sh", "-c", "echo >/dev/pts/3"]));
        assert!(looks(b"/usr/bin/env", &["env", "-i", "/etc/init.d/cron", "stop"]));
        assert!(!looks(b"/usr/bin/psql", &["ps"]));
    }
}
