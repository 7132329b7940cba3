//! Parent, group, session and terminal in `stat` and `status` (proc_pid_stat(5), proc_pid_status(5)). Pure.

use crate::messages::Identity;
use crate::migration::history::History;

/// Places of the fields behind the name.
const PARENT: usize = 1;
const SESSION: usize = 3;
const TERMINAL: usize = 4;
const CPU_TIMES: usize = 11;
const START_TIME: usize = 19;

/// The line of a `stat` up to the end of the name, which may have any bytes, and the fields behind it.
fn split(stat: &[u8]) -> Option<(&[u8], Vec<&[u8]>)> {
    let (name, rest) = stat.split_at_checked(stat.iter().rposition(|byte| *byte == b')')? + 2)?;
    Some((name, rest.split(|byte| *byte == b' ').collect()))
}

/// A `stat` with the numbers of the DC, and with the terminal and its foreground group from that of the session's
/// `leader`.
pub(super) fn mend_stat(stat: &[u8], who: &Identity, leader: Option<&[u8]>) -> Option<Vec<u8>> {
    let numbers = [who.parent, who.group, who.session].map(|number| number.to_string());
    let (name, mut fields) = split(stat)?;
    fields.get_mut(PARENT..TERMINAL)?.copy_from_slice(&numbers.each_ref().map(String::as_bytes));
    if let Some((_, leader)) = leader.and_then(split) {
        let terminal = TERMINAL..TERMINAL + 2;
        fields.get_mut(terminal.clone())?.copy_from_slice(leader.get(terminal)?);
    }
    Some([name, &fields.join(&b' ')].concat())
}

/// A `stat` with the start time and CPU usage that a restored process had before.
pub(super) fn with_history(stat: &[u8], history: &History) -> Option<Vec<u8>> {
    let (name, mut fields) = split(stat)?;
    let earlier = [history.own.0, history.own.1, history.children.0, history.children.1];
    let add = |(field, more): (&&[u8], u64)| {
        Some(str::from_utf8(field).ok()?.parse::<u64>().ok()?.saturating_add(more).to_string())
    };
    let times: Vec<_> =
        fields.get(CPU_TIMES..START_TIME)?.iter().zip(earlier).map(add).collect::<Option<_>>()?;
    let started = history.started.to_string();
    *fields.get_mut(START_TIME)? = started.as_bytes();
    fields.splice(CPU_TIMES..CPU_TIMES + times.len(), times.iter().map(String::as_bytes));
    Some([name, &fields.join(&b' ')].concat())
}

/// A `stat` of this session with another number for its terminal; `None`: it is of another session.
pub(super) fn with_terminal(
    stat: &[u8],
    session: u32,
    terminal: impl FnOnce() -> Option<u32>,
) -> Option<Vec<u8>> {
    let (name, mut fields) = split(stat)?;
    fields.get(SESSION).filter(|field| **field == session.to_string().as_bytes())?;
    let terminal = terminal()?.cast_signed().to_string();
    *fields.get_mut(TERMINAL)? = terminal.as_bytes();
    Some([name, &fields.join(&b' ')].concat())
}

/// A `status` with the numbers of the DC. Those of nested namespaces, which follow them, stay.
pub(super) fn mend_status(status: &[u8], who: &Identity) -> Vec<u8> {
    let numbers = [("PPid:\t", who.parent), ("NSpgid:\t", who.group), ("NSsid:\t", who.session)];
    let mend = |line: &[u8]| {
        numbers.iter().find_map(|(label, number)| {
            let old = line.strip_prefix(label.as_bytes())?;
            let rest = old.get(old.iter().position(|byte| !byte.is_ascii_digit())?..)?;
            Some([format!("{label}{number}").as_bytes(), rest].concat())
        })
    };
    let lines = status.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| mend(line).unwrap_or_else(|| line.to_vec())).collect()
}

/// Has a `stat` or `status` say that its process runs: it waits for nothing but this very text.
pub(super) fn mark_running(text: &mut Vec<u8>, is_stat: bool) {
    let (old, new): (&[u8], &[u8]) = if is_stat {
        (b") S", b") R")
    } else {
        (b"\nState:\tS (sleeping)", b"\nState:\tR (running)")
    };
    let at = if is_stat {
        text.iter().rposition(|byte| *byte == b')')
    } else {
        text.windows(old.len()).position(|window| window == old)
    };
    if let Some(at) = at.filter(|at| text[*at..].starts_with(old)) {
        text.splice(at..at + old.len(), new.iter().copied());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHO: Identity = Identity { parent: 8200, group: 8201, session: 8192, users: (0, 0) };

    #[test]
    fn a_stat_is_mended_whatever_its_name() {
        let stat = b"8210 (a) S 1 (b) R 0 8210 0 34817 8210 4194304 77\n";
        let mended = |leader| String::from_utf8(mend_stat(stat, &WHO, leader).unwrap()).unwrap();
        assert_eq!(mended(None), "8210 (a) S 1 (b) R 8200 8201 8192 34817 8210 4194304 77\n");
        let leader = b"8192 (sh) S 0 8192 8192 34816 8201 0\n";
        assert_eq!(
            mended(Some(leader)),
            "8210 (a) S 1 (b) R 8200 8201 8192 34816 8201 4194304 77\n"
        );
        for bad in ["", "1 (a)", "1 (a) S 0"] {
            assert_eq!(mend_stat(bad.as_bytes(), &WHO, None), None);
        }
        assert_eq!(mend_stat(stat, &WHO, Some(b"1 (a) S")), None);
    }

    #[test]
    fn history_adds_to_the_usage_and_replaces_the_start_time() {
        let history =
            History { started: 7, own: (100, 200), children: (300, 400), ..History::default() };
        let stat = b"9 (a) S 1 9 9 0 -1 0 0 0 0 0 1 2 3 4 20 0 1 0 999 5\n";
        assert_eq!(
            with_history(stat, &history).unwrap(),
            b"9 (a) S 1 9 9 0 -1 0 0 0 0 0 101 202 303 404 20 0 1 0 7 5\n"
        );
        assert_eq!(with_history(&stat[..40], &history), None);
    }

    #[test]
    fn the_terminal_is_renumbered_within_one_session() {
        let stat = b"9 (a) S 1 9 8192 34816 9";
        let renumbered = with_terminal(stat, 8192, || Some(34819));
        assert_eq!(renumbered.unwrap(), b"9 (a) S 1 9 8192 34819 9");
        assert_eq!(with_terminal(stat, 819, || Some(34819)), None);
    }

    #[test]
    fn who_reads_of_itself_runs() {
        let marked = |text: &str, is_stat| {
            let mut text = text.as_bytes().to_vec();
            mark_running(&mut text, is_stat);
            String::from_utf8(text).unwrap()
        };
        assert_eq!(marked("1 (a) S) S 0", true), "1 (a) S) R 0");
        assert_eq!(marked("1 (a) S) T 0", true), "1 (a) S) T 0");
        assert_eq!(marked("Name:\nState:\tS (sleeping)\n", false), "Name:\nState:\tR (running)\n");
    }

    #[test]
    fn a_status_keeps_the_numbers_of_nested_namespaces() {
        let status = b"Name:\tPPid:\t0\nPPid:\t0\nNSpgid:\t8210\t1\nNSsid:\t0\n";
        let expected = b"Name:\tPPid:\t0\nPPid:\t8200\nNSpgid:\t8201\t1\nNSsid:\t8192\n";
        assert_eq!(mend_status(status, &WHO), expected);
    }
}
