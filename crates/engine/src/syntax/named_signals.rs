//! Signals and resource limits by their names.

use dvs_api::Failure;
pub use dvs_image::signal;

/// getrlimit(2); as docker names them.
pub const LIMITS: [(&str, u32); 16] = [
    ("as", libc::RLIMIT_AS),
    ("core", libc::RLIMIT_CORE),
    ("cpu", libc::RLIMIT_CPU),
    ("data", libc::RLIMIT_DATA),
    ("fsize", libc::RLIMIT_FSIZE),
    ("locks", libc::RLIMIT_LOCKS),
    ("memlock", libc::RLIMIT_MEMLOCK),
    ("msgqueue", libc::RLIMIT_MSGQUEUE),
    ("nice", libc::RLIMIT_NICE),
    ("nofile", libc::RLIMIT_NOFILE),
    ("nproc", libc::RLIMIT_NPROC),
    ("rss", libc::RLIMIT_RSS),
    ("rtprio", libc::RLIMIT_RTPRIO),
    ("rttime", libc::RLIMIT_RTTIME),
    ("sigpending", libc::RLIMIT_SIGPENDING),
    ("stack", libc::RLIMIT_STACK),
];

/// `nofile=1024:4096`, `core=0`, `stack=unlimited`: resource, soft, hard.
///
/// # Errors
/// A sentence that quotes the word.
pub fn ulimit(word: &str) -> Result<(u32, u64, u64), Failure> {
    let wrong = |what: &str| Failure::new(format!("--ulimit {word}: {what}"));
    let (name, values) =
        word.split_once('=').ok_or_else(|| wrong("write NAME=SOFT or NAME=SOFT:HARD"))?;
    let resource = LIMITS.iter().find(|(known, _)| *known == name).map(|(_, resource)| *resource);
    let resource = resource.ok_or_else(|| {
        let known: Vec<&str> = LIMITS.iter().map(|(name, _)| *name).collect();
        wrong(&format!("no limit is called '{name}'; there are {}", known.join(", ")))
    })?;
    let value = |text: &str| match text {
        "unlimited" | "-1" => Ok(u64::MAX),
        digits => digits.parse().map_err(|_| wrong(&format!("'{digits}' is not a number"))),
    };
    let (soft, hard) = match values.split_once(':') {
        Some((soft, hard)) => (value(soft)?, value(hard)?),
        None => (value(values)?, value(values)?),
    };
    if soft > hard {
        return Err(wrong("the soft limit is above the hard one"));
    }
    Ok((resource, soft, hard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        for word in ["TERM", "SIGTERM", "term", "15"] {
            assert_eq!(signal(word).unwrap(), libc::SIGTERM, "{word}");
        }
        assert_eq!(signal("KILL").unwrap(), libc::SIGKILL);
        assert_eq!(["SIGRTMIN+3", "rtmax-1", "RTMIN"].map(signal), [37, 63, 34].map(Ok));
        for wrong in ["", "RTMIN+31", "SIG", "FOO", "0", "65", "-9"] {
            assert!(signal(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn limits_are_parsed() {
        assert_eq!(ulimit("nofile=10:20").unwrap(), (libc::RLIMIT_NOFILE, 10, 20));
        assert_eq!(ulimit("core=0").unwrap(), (libc::RLIMIT_CORE, 0, 0));
        assert_eq!(ulimit("stack=unlimited").unwrap().2, u64::MAX);
        for wrong in ["", "nofile", "nofile=", "nofile=x", "nofile=2:1", "files=1"] {
            let message = ulimit(wrong).unwrap_err().message;
            assert!(message.starts_with(&format!("--ulimit {wrong}:")), "{message}");
        }
    }
}
