//! Signals by their names, as `STOPSIGNAL` and the command line give them.

use dvs_api::Failure;

/// The real-time signals, as glibc and docker number them.
const RTMIN: i32 = 34;
const RTMAX: i32 = 64;

/// signal(7), the numbers of x86-64 and arm64.
const SIGNALS: [(&str, i32); 36] = [
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("ILL", 4),
    ("TRAP", 5),
    ("ABRT", 6),
    ("BUS", 7),
    ("FPE", 8),
    ("KILL", 9),
    ("USR1", 10),
    ("SEGV", 11),
    ("USR2", 12),
    ("PIPE", 13),
    ("ALRM", 14),
    ("TERM", 15),
    ("STKFLT", 16),
    ("CHLD", 17),
    ("CONT", 18),
    ("STOP", 19),
    ("TSTP", 20),
    ("TTIN", 21),
    ("TTOU", 22),
    ("URG", 23),
    ("XCPU", 24),
    ("XFSZ", 25),
    ("VTALRM", 26),
    ("PROF", 27),
    ("WINCH", 28),
    ("IO", 29),
    ("PWR", 30),
    ("SYS", 31),
    ("IOT", 6),
    ("CLD", 17),
    ("POLL", 29),
    ("RTMIN", RTMIN),
    ("RTMAX", RTMAX),
];

/// `TERM`, `SIGTERM`, `term`, `15`, `RTMIN+3`.
///
/// # Errors
/// A sentence that quotes the word.
pub fn signal(word: &str) -> Result<i32, Failure> {
    let upper = word.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let named = SIGNALS.iter().find(|(known, _)| *known == name).map(|(_, number)| *number);
    let number = || word.parse().ok().filter(|number| (1..=64).contains(number));
    let offset = |prefix| {
        name.strip_prefix(prefix)?.parse().ok().filter(|it| (0..=RTMAX - RTMIN).contains(it))
    };
    let real_time = offset("RTMIN+").map(|it| RTMIN + it).or(offset("RTMAX-").map(|it| RTMAX - it));
    named.or(real_time).or_else(number).ok_or_else(|| {
        Failure::new(format!(
            "{word} is not a signal: give a name such as TERM, or a number from 1 to 64"
        ))
    })
}
