//! Running this very dvs on a host that has nothing but sshd and a shell.
//!
//! One ssh connection does it all. A script (`bootstrap.sh`) says whether the right dvs is in the host's cache, takes
//! it from its standard input if not, and executes it; from then on standard input and output are that dvs's.

use super::login_shell;
use crate::failure::Failure;
use dvs_api::error::reason;
use dvs_api::names;
use dvs_dvk::tls::fingerprint;
use std::fs::{File, FileTimes};
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, SystemTime};

/// How long the host may be silent while dvs is copied and started.
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);
/// Most bytes that background processes of the start files may print before our line.
const MAX_NOISE: usize = 64 << 10;
/// Most copies of dvs in a cache, beside those that were used within [`IN_USE`].
const MAX_CACHED: usize = 3;
/// A file of the cache that was used so lately may be what another command is just copying or starting.
const IN_USE: Duration = Duration::from_secs(600);
/// What our line at the far end begins with.
const MARK: &str = "dvs-host ";

/// A host as the command line names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    /// As ssh takes it.
    destination: String,
    /// Name of its node.
    pub(crate) name: String,
}

impl Target {
    /// Checks a word.
    ///
    /// # Errors
    /// When it cannot be a host.
    pub(crate) fn parse(word: &str) -> Result<Target, Failure> {
        let host = word.rsplit_once('@').map_or(word, |(_, host)| host);
        // A word that begins with a dash would be an option of ssh.
        let odd = |text: &str| {
            text.is_empty()
                || text.starts_with('-')
                || text.contains(|c: char| c.is_whitespace() || c.is_control())
        };
        if odd(word) || odd(host) {
            return Err(Failure::new(format!(
                "{word:?} is not a valid host; give an ssh destination: dvs node add me@c, dvs run --hosts b,me@c"
            )));
        }
        let fit = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' };
        let name: String = host.trim_matches(['[', ']']).chars().map(fit).collect();
        let name = name.trim_start_matches(['-', '.', '_']).chars().take(60).collect::<String>();
        let name = if names::check("node", &name).is_ok() { name } else { "host".into() };
        Ok(Target { destination: word.to_owned(), name })
    }
}

/// This program, without its debug information.
pub(crate) struct Binary {
    bytes: Vec<u8>,
    hash: String,
}

impl Binary {
    /// # Errors
    /// When it cannot be read.
    pub(crate) fn own() -> Result<Binary, Failure> {
        Binary::of("/proc/self/exe").map_err(|error| {
            Failure::new(format!("reading the dvs executable: {}", reason(&error)))
        })
    }

    fn of(path: &str) -> io::Result<Binary> {
        let file = File::open(path)?;
        let length = dvs_container::binary::loaded_length(&file)?;
        let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
        file.take(length).read_to_end(&mut bytes)?;
        let hash = fingerprint(&bytes).iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Binary { bytes, hash })
    }
}

/// The addresses of an ssh connection, as its server sees them. Behind a jump host the client is that one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ends {
    pub(crate) client: Option<IpAddr>,
    pub(crate) server: Option<IpAddr>,
}

/// Starts `dvs internal ROLE` on a host and has a first conversation with it.
///
/// # Errors
/// A sentence that names the host; ssh has ended then.
pub(crate) fn start<T>(
    target: &Target,
    binary: &Binary,
    role: &str,
    converse: impl FnOnce(&UnixStream, Ends) -> io::Result<T>,
) -> Result<(Child, UnixStream, T), Failure> {
    let failed =
        |what: &dyn std::fmt::Display| Failure::new(format!("host {}: {what}", target.destination));
    let (ours, theirs) = UnixStream::pair().map_err(|error| failed(&reason(&error)))?;
    let input = theirs.try_clone().map_err(|error| failed(&reason(&error)))?;
    let mut ssh = Command::new("ssh")
        .args(["-T", "-e", "none", &target.destination])
        .arg(line(binary, role))
        .stdin(OwnedFd::from(input))
        .stdout(OwnedFd::from(theirs))
        .spawn()
        .map_err(|error| failed(&format!("ssh cannot be started: {}", reason(&error))))?;

    let set_timeout = |timeout| ours.set_read_timeout(timeout).and(ours.set_write_timeout(timeout));
    let set_up = || {
        login_shell::skip_banner(&ours)?;
        set_timeout(Some(SETUP_TIMEOUT))?;
        let result = converse(&ours, deliver(&ours, binary)?)?;
        set_timeout(None).map(|()| result)
    };
    let error = match set_up() {
        Ok(result) => return Ok((ssh, ours, result)),
        Err(error) => error,
    };
    drop(ours);
    // It has said why on standard error, if it was ssh that failed.
    let own = login_shell::reap(&mut ssh).is_ok_and(|status| status.code() == Some(255));
    Err(failed(&match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::Other => error.to_string(),
        io::ErrorKind::WouldBlock => {
            format!("it was silent for {SETUP_TIMEOUT:?}; check the connection")
        }
        _ if own => format!("ssh could not connect; try: ssh {} true", target.destination),
        _ => format!("the connection ended: {}", reason(&error)),
    }))
}

/// What the host's login shell is to run.
fn line(binary: &Binary, role: &str) -> String {
    let (machine, hash, size) = (std::env::consts::ARCH, &binary.hash, binary.bytes.len());
    let lines = include_str!("bootstrap.sh").lines().filter(|line| !line.starts_with('#'));
    let script = lines.map(str::trim).collect::<Vec<_>>().join("\n");
    let script = format!("machine={machine} hash={hash} size={size} role={role}; {script}");
    login_shell::command_line(&script, &[], true)
}

/// Our side of the script.
fn deliver(mut stream: &UnixStream, binary: &Binary) -> io::Result<Ends> {
    let mut said = marked_line(&mut stream)?;
    if said == "need" {
        // Where the host has stopped reading, its next line says why.
        let sent = stream.write_all(&binary.bytes);
        said = marked_line(&mut stream).map_err(|error| sent.err().unwrap_or(error))?;
    }
    match said.split_once(' ').unwrap_or((&said, "")) {
        ("have", connection) => {
            let address = |index| connection.split(' ').nth(index)?.parse().ok();
            Ok(Ends { client: address(0), server: address(2) })
        }
        (_, why) => Err(io::Error::other(why)),
    }
}

/// The rest of the next line that is ours; others belong to the login shell's start files.
fn marked_line(reader: &mut impl Read) -> io::Result<String> {
    let mut line = Vec::new();
    let mut noise = 0;
    let mut byte = [0];
    loop {
        // One at a time: what follows our line is not to be taken.
        reader.read_exact(&mut byte)?;
        noise += 1;
        if noise > MAX_NOISE {
            let what = "the login prints too much before dvs starts; check the shell's start files";
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        if byte != [b'\n'] {
            line.push(byte[0]);
            continue;
        }
        let text = String::from_utf8_lossy(&line);
        if let Some((_, rest)) = text.trim_end().split_once(MARK) {
            return Ok(rest.to_owned());
        }
        line.clear();
    }
}

/// On the far host: removes the least recently used copies from the cache that this program runs from. Daemons that
/// run from them do not notice.
pub(crate) fn prune_cache() {
    if let Err(error) = std::env::current_exe().and_then(|own| prune(&own)) {
        log::info!("pruning the cache: {error}");
    }
}

fn prune(own: &Path) -> io::Result<()> {
    // With an extension it is a copy that was not completed.
    let is_copy = |path: &Path| {
        let hash = path.file_stem().and_then(|stem| stem.to_str()?.strip_prefix("dvs-"));
        hash.is_some_and(|hash| hash.len() == 64)
    };
    let Some(cache) = own.parent().filter(|_| is_copy(own)) else { return Ok(()) };
    File::open(own)?.set_times(FileTimes::new().set_accessed(SystemTime::now()))?;
    let paths = std::fs::read_dir(cache)?.flatten().map(|entry| entry.path());
    let age = |path: &Path| path.metadata().ok()?.accessed().ok()?.elapsed().ok();
    let mut copies: Vec<_> =
        paths.filter(|path| is_copy(path)).map(|path| (age(&path), path)).collect();
    copies.sort();
    for (rank, (age, path)) in copies.into_iter().enumerate() {
        if age > Some(IN_USE) && (rank >= MAX_CACHED || path.extension().is_some()) {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_words_for_ssh_and_never_options() {
        let parse =
            |word: &str| Target::parse(word).map(|target| (target.destination, target.name));
        assert_eq!(parse("b").unwrap(), ("b".into(), "b".into()));
        assert_eq!(parse("me@c.example").unwrap(), ("me@c.example".into(), "c.example".into()));
        assert_eq!(parse("me@[fe80::1]").unwrap().1, "fe80--1");
        for wrong in ["", "-oProxyCommand=x", "me@-x", "me@", "a b", "a\nb"] {
            assert!(parse(wrong).unwrap_err().message.contains("--hosts"), "{wrong:?}");
        }
    }

    #[test]
    fn the_line_is_one_word_and_a_shell_takes_it() {
        let line = line(&Binary::of("/bin/sh").unwrap(), "host");
        assert_eq!(line.matches('\'').count(), 2);
        assert!(!line.contains('\n'));
        let script = line.trim_start_matches("exec sh -c '").trim_end_matches('\'');
        let checked = Command::new("sh").args(["-n", "-c", script]).status().unwrap();
        assert!(checked.success());
    }

    #[test]
    fn noise_before_our_line_is_skipped_and_bounded() {
        let mut input = &b"Welcome!\n\ndvs-hostile\ndvs-host have\nrest"[..];
        assert_eq!(marked_line(&mut input).unwrap(), "have");
        assert_eq!(input, b"rest");
        let flood = vec![b'x'; MAX_NOISE + 2];
        assert!(
            marked_line(&mut flood.as_slice()).unwrap_err().to_string().contains("start files")
        );
        assert!(marked_line(&mut &b"no line"[..]).is_err());
    }
}
