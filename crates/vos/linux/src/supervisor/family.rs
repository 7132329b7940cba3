//! What placement asks of the processes of this node.

use dvs_pm::placement::Processes;
use dvs_sys::process::kill;
use dvs_sys::task::{self, TaskStat};

/// Asks the kernel.
pub(crate) struct Family;

impl Processes for Family {
    fn lives(&self, process: u32) -> bool {
        let there = i32::try_from(process).map(|process| kill(process, 0));
        !matches!(there, Ok(Err(error)) if error.errno == libc::ESRCH)
    }

    fn parent(&self, process: u32) -> Option<u32> {
        Some(TaskStat::read(process).ok()?.parent)
    }

    /// False also where it cannot be told: a process with several threads has a list for each.
    fn has_one_child(&self, process: u32) -> bool {
        let children = task::text(process, &format!("task/{process}/children")).unwrap_or_default();
        let children = children.split(u8::is_ascii_whitespace).filter(|pid| !pid.is_empty());
        children.count() == 1 && TaskStat::read(process).is_ok_and(|stat| stat.threads == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    #[test]
    fn brothers_are_seen_and_ends() {
        // A shell with one child, then with two.
        let script = "sleep 60 & echo $!; read x; sleep 60 & echo $!; read x; kill %1 %2; wait";
        let mut shell = Command::new("bash")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
        let mut next = || lines.next().unwrap().unwrap().parse::<u32>().unwrap();
        let first = next();
        assert!(Family.lives(first) && Family.has_one_child(shell.id()));
        let mut input = shell.stdin.take().unwrap();
        std::io::Write::write_all(&mut input, b"\n").unwrap();
        let second = next();
        assert!(Family.parent(second) == Some(shell.id()) && !Family.has_one_child(shell.id()));
        drop(input);
        shell.wait().unwrap();
        assert!(!Family.lives(first) && Family.parent(first).is_none());
        assert!(!Family.has_one_child(shell.id()));
    }
}
