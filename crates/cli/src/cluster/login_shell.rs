//! Runs a POSIX script through an unknown login shell, as ssh does, and skips what its start files print.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

/// Printed before the script runs. The command line has its control bytes escaped, so an echo of that cannot match.
const MARKER: &[u8] = b"\x01dvs-start\x02";
/// Most bytes that start files may print.
const MAX_BANNER: usize = 1 << 20;
/// Overrides the login timeout.
const TIMEOUT_VARIABLE: &str = "DVS_SSH_TIMEOUT";
/// The login timeout without a terminal, and with one, where ssh may ask for a password.
const LOGIN_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(120));
/// How long ssh may take to exit after its input was closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The command line that runs `script` in `sh` with `arguments` as `$1`, ... If `marked`, call [`skip_banner`] on its output.
///
/// Inside single quotes fish interprets `\\` and `\'`, and csh `!` and line breaks. So all special bytes travel as
/// octal escapes, which `printf` decodes.
pub(super) fn command_line(script: &str, arguments: &[OsString], marked: bool) -> String {
    let mut text = b"set --".to_vec();
    text.extend(arguments.iter().flat_map(|word| [vec![b' '], quoted(word)]).flatten());
    if marked {
        text.extend([b"; printf '", MARKER, b"'"].concat());
    }
    text.extend([b"; ", script.as_bytes()].concat());
    let escape = |byte: u8| match byte {
        b' '..=b'~' if !br#"'"\$`!%"#.contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\{byte:03o}"),
    };
    format!(
        r#"exec sh -c 'eval "$(printf "{}")"'"#,
        text.into_iter().map(escape).collect::<String>()
    )
}

/// Quotes a word for a POSIX shell.
fn quoted(word: &OsStr) -> Vec<u8> {
    let parts: Vec<&[u8]> = word.as_bytes().split(|byte| *byte == b'\'').collect();
    [&b"'"[..], &parts.join(&br"'\''"[..]), b"'"].concat()
}

/// Reads ssh's output up to the first byte of the script's.
///
/// # Errors
/// `UnexpectedEof` if ssh ends first; `InvalidData`, with advice, after a timeout or too much output.
pub(super) fn skip_banner(output: &impl AsFd) -> Result<()> {
    let timeout = match std::env::var(TIMEOUT_VARIABLE) {
        Ok(word) => {
            dvs_engine::syntax::times::duration(TIMEOUT_VARIABLE, &word).map_err(Error::other)?
        }
        Err(_) if File::open("/dev/tty").is_ok() => LOGIN_TIMEOUTS.1,
        Err(_) => LOGIN_TIMEOUTS.0,
    };
    let invalid = |message: String| Err(Error::new(ErrorKind::InvalidData, message));
    let (deadline, mut seen) = (Instant::now() + timeout, Vec::new());
    while !seen.ends_with(MARKER) {
        if seen.len() > MAX_BANNER {
            return invalid(format!(
                "the shell's start files print more than {MAX_BANNER} bytes; silence them for non-interactive logins"
            ));
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if dvs_sys::poll::one(output, libc::POLLIN, Some(left))? == 0 {
            return invalid(format!(
                "no command started within {timeout:?}; check that the shell's start files wait for no input, or raise {TIMEOUT_VARIABLE}"
            ));
        }
        // One byte at a time: what follows the marker is the caller's.
        let mut byte = [0];
        if dvs_sys::pipe::read(output, &mut byte)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        seen.extend(byte);
    }
    Ok(())
}

/// Waits for ssh to exit, and kills it if a background process of a start file keeps the session open.
pub(super) fn reap(ssh: &mut Child) -> Result<ExitStatus> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while ssh.try_wait()?.is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    ssh.kill()?;
    ssh.wait()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStringExt;
    use std::process::{Command, Stdio};

    #[test]
    fn every_byte_survives_every_shell_and_a_banner() {
        let words = [(1..=255).collect(), br"a\\b\".to_vec(), b"hi!there\n".to_vec(), Vec::new()];
        let line =
            command_line(r#"printf '%s|' "$@""#, &words.clone().map(OsString::from_vec), true);
        for shell in ["sh", "bash", "zsh", "fish", "tcsh"] {
            let line = format!("printf dvs-start; {line}");
            let Ok(child) = Command::new(shell).args(["-c", &line]).stdout(Stdio::piped()).spawn()
            else {
                println!("SKIPPED: {shell} is not installed");
                continue;
            };
            skip_banner(child.stdout.as_ref().unwrap()).unwrap();
            let expected = [words.join(&b'|'), vec![b'|']].concat();
            assert_eq!(child.wait_with_output().unwrap().stdout, expected, "{shell}");
        }
    }
}
