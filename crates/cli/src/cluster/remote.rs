//! `dvs --host ssh://[USER@]HOST[:PORT][/PATH/TO/dvs] ...`: the command runs on another machine, by that
//! machine's own dvs. Keys, agents and jump hosts are the business of the system's ssh.
//!
//! As with docker's `-H`, the files of `cp`, `volume backup`, `volume restore`, `--env-file` and `--label-file` are this machine's.

use super::login_shell;
use crate::arguments;
use crate::arguments::containers::{DownArguments, UpArguments};
use crate::arguments::verbs::{ContainerCommand, Verb};
use crate::arguments::volumes::VolumeCommand;
use crate::containers::copy;
use crate::failure::{Failure, print_warning};
use crate::images::{ImageCommand, ImageVerb};
use crate::project::local_file;
use crate::streams::relay::Relay;
use dvs_api::error::reason;
use dvs_engine::line::ticket;
use dvs_engine::resolve::environment;
use std::ffi::OsString;
use std::fs::File;
use std::io::{ErrorKind, IsTerminal, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

/// Environment variable that names the host where `--host` does not.
pub(crate) const VARIABLE: &str = "DVS_HOST";
/// What ssh itself ends with when it fails (ssh(1)).
const SSH_FAILED: u8 = 255;
/// Runs the dvs there, which is `$1`. A shell's own 127 could not be told from a program's.
const START: &str = r#"command -v "$1" >/dev/null || { echo "dvs: there is no $1 on that host; name it: --host ssh://HOST/PATH/TO/dvs" >&2; exit 125; }; exec "$@""#;

/// Where to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    /// `USER@HOST` or `HOST`.
    destination: String,
    port: Option<u16>,
    /// The dvs there.
    program: String,
}

impl Target {
    /// Reads an address.
    ///
    /// # Errors
    /// A sentence that quotes it.
    pub(crate) fn parse(address: &str) -> Result<Target, Failure> {
        let wrong = |what: &str| Failure::new(format!("--host {address}: {what}"));
        let rest = address
            .strip_prefix("ssh://")
            .ok_or_else(|| wrong("write ssh://[USER@]HOST[:PORT]"))?;
        let (authority, program) = match rest.split_once('/') {
            Some((authority, path)) if !path.is_empty() => (authority, format!("/{path}")),
            Some((authority, _)) => (authority, "dvs".to_owned()),
            None => (rest, "dvs".to_owned()),
        };
        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, authority),
        };
        // [IPv6]:PORT
        let (host, port) = match (host.strip_prefix('['), host.rsplit_once(':')) {
            (Some(inner), _) => {
                let (host, behind) =
                    inner.split_once(']').ok_or_else(|| wrong("the ] is missing"))?;
                (host, behind.strip_prefix(':'))
            }
            (None, Some((host, port))) => (host, Some(port)),
            (None, None) => (host, None),
        };
        let port = port
            .map(|port| port.parse().map_err(|_| wrong(&format!("'{port}' is not a valid port"))))
            .transpose()?;
        // A word that begins with - would be an option of ssh.
        let plain = |word: &str| {
            !word.is_empty()
                && !word.starts_with('-')
                && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-:%".contains(c))
        };
        if !plain(host) {
            return Err(wrong("the host name is invalid"));
        }
        if !user.is_none_or(plain) {
            return Err(wrong("the user name is invalid"));
        }
        let destination = user.map_or_else(|| host.to_owned(), |user| format!("{user}@{host}"));
        Ok(Target { destination, port, program })
    }

    /// Runs a script there, with the dvs as `$1` and these words; ssh's exit code.
    fn shell(&self, script: &str, words: &[OsString], streams: Streams) -> Result<u8, Failure> {
        let mut ssh = Command::new("ssh");
        ssh.args(ssh_arguments(self, script, words, matches!(streams, Streams::Terminal)));
        let failed = |error| Failure::new(format!("host {}: {}", self.destination, reason(&error)));
        let output = match streams {
            Streams::Terminal => None,
            Streams::Ours => Some(std::io::stdout().as_fd().try_clone_to_owned().map_err(failed)?),
            Streams::Own(input, output) => {
                ssh.stdin(input);
                let null = || File::options().write(true).open("/dev/null").map(OwnedFd::from);
                Some(output.map_or_else(null, Ok).map_err(failed)?)
            }
        };
        if output.is_some() {
            ssh.stdout(Stdio::piped());
        }
        let child = ssh.env_remove(VARIABLE).spawn().map_err(|error| {
            Failure::new(format!(
                "ssh cannot be run: {}; install it (apt-get install openssh-client)",
                reason(&error)
            ))
        })?;
        follow(child, output).map_err(failed)
    }

    /// An exit code, unless it is that of a failure of ssh.
    fn reached(&self, code: u8) -> Result<u8, Failure> {
        if code != SSH_FAILED {
            return Ok(code);
        }
        let to = &self.destination;
        Err(Failure::new(format!("ssh to {to} failed; try: ssh {to} true")))
    }

    /// Runs the dvs there between two streams; its exit code. It says itself why it fails.
    ///
    /// # Errors
    /// When ssh is not there or fails.
    pub(crate) fn dvs(
        &self,
        words: &[OsString],
        input: Stdio,
        output: Option<OwnedFd>,
    ) -> Result<u8, Failure> {
        self.reached(self.shell(START, words, Streams::Own(input, output))?)
    }

    /// Brings variables there in a file, because every user can read a command line. Returns the beginning of a
    /// script that opens it as descriptor 3 and removes it.
    fn bring(&self, files: &[PathBuf]) -> Result<String, Failure> {
        let text = environment::as_one_file(files, &crate::caller::caller(true))?;
        let path = format!(r#""${{TMPDIR:-/tmp}}/dvs-env-{:x}""#, ticket().number);
        let script = format!("umask 077; set -C; cat >{path}");
        let (code, written) = copy::piped(
            |reader| self.shell(&script, &[], Streams::Own(reader.into(), None)),
            |mut writer| writer.write_all(&text),
        )?;
        if self.reached(code?)? != 0 || written.is_err() {
            return Err(Failure::new(format!(
                "--env-file could not be sent to {}",
                self.destination
            )));
        }
        Ok(format!("exec 3<{path}; rm -f {path}; "))
    }
}

/// What ssh is connected to.
enum Streams {
    /// Our own.
    Ours,
    /// The same, and it makes a terminal there.
    Terminal,
    /// This input and output; without an output it is discarded.
    Own(Stdio, Option<OwnedFd>),
}

/// Copies ssh's output without the login banner, and returns its exit code.
fn follow(mut ssh: Child, output: Option<OwnedFd>) -> std::io::Result<u8> {
    let Some((pipe, output)) = ssh.stdout.take().zip(output) else {
        return ssh.wait().map(exit_code);
    };
    if let Err(error) = login_shell::skip_banner(&pipe) {
        let has_ended = error.kind() == ErrorKind::UnexpectedEof;
        if !has_ended {
            ssh.kill()?;
        }
        return match exit_code(login_shell::reap(&mut ssh)?) {
            _ if !has_ended => Err(error),
            SSH_FAILED => Ok(SSH_FAILED),
            code => Err(std::io::Error::other(format!(
                "the login shell exited with {code} before it ran the command; check its start files"
            ))),
        };
    }
    let relay = Relay::start(OwnedFd::from(pipe).into(), output.into())?;
    let code = ssh.wait().map(exit_code);
    match relay.finish() {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
        _ => code,
    }
}

pub(crate) fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Puts `others` in the place of an option with its values. The last `behind` words are a program's.
fn replace(words: &mut Vec<OsString>, behind: usize, option: &str, mut others: Vec<OsString>) {
    let program = words.split_off(words.len().saturating_sub(behind));
    let mut old = std::mem::take(words).into_iter();
    while let Some(word) = old.next() {
        match word.as_bytes().strip_prefix(option.as_bytes()) {
            Some([]) => drop(old.next()),
            Some([b'=', ..]) => {}
            _ => {
                words.push(word);
                continue;
            }
        }
        words.append(&mut others);
    }
    words.extend(program);
}

/// The words of a command line behind the program's name, without `--host` and its value. Only what
/// stands before the sub-command is looked at.
fn without_host(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut kept = Vec::new();
    let mut words = words.peekable();
    while let Some(word) = words.next() {
        if word == "--host" {
            words.next();
        } else if word.as_bytes().starts_with(b"--host=") {
            continue;
        } else {
            let option = word.as_bytes().starts_with(b"-");
            kept.push(word);
            if !option {
                break;
            }
        }
    }
    kept.extend(words);
    kept
}

/// The arguments of ssh.
fn ssh_arguments(
    target: &Target,
    script: &str,
    words: &[OsString],
    terminal: bool,
) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = Vec::new();
    arguments.push(if terminal { "-t" } else { "-T" }.into());
    if let Some(port) = target.port {
        arguments.push("-p".into());
        arguments.push(port.to_string().into());
    }
    arguments.push("--".into());
    arguments.push(target.destination.clone().into());
    let words = [&[target.program.clone().into()], words].concat();
    arguments.push(login_shell::command_line(script, &words, !terminal).into());
    arguments
}

/// Runs this command there; its exit code.
///
/// # Errors
/// When ssh is not there or fails, or a file of this machine cannot be used.
pub(crate) fn run(address: &str, command: &arguments::Command) -> Result<u8, Failure> {
    use arguments::Command::{Container, Diff, Down, Up};
    let target = Target::parse(address)?;
    let mut words = without_host(std::env::args_os().skip(1));
    let verb = match command {
        arguments::Command::Verb(verb) | Container(ContainerCommand::Verb(verb)) => Some(verb),
        Up(UpArguments { project, .. }) | Down(DownArguments { project, .. }) | Diff(project) => {
            if let Some(file) = local_file(project) {
                print_warning(&format!(
                    "{} of this machine is not read: the file is looked for on {}, from the home folder there",
                    file.display(),
                    target.destination
                ));
            }
            None
        }
        arguments::Command::ImageVerb(verb)
        | arguments::Command::Image(ImageCommand::Verb(verb)) => {
            if matches!(
                verb,
                ImageVerb::Build(_)
                    | ImageVerb::Load { input: Some(_), .. }
                    | ImageVerb::Save { output: Some(_), .. }
            ) {
                print_warning(&format!(
                    "paths are those of {}, from the home folder there",
                    target.destination
                ));
            }
            None
        }
        arguments::Command::Volume(VolumeCommand::Backup(backup)) => {
            return backup.run_on(|words, output| target.dvs(words, Stdio::null(), Some(output)));
        }
        arguments::Command::Volume(VolumeCommand::Restore(restore)) => {
            return restore.run_on(|words, input| {
                let output = std::io::stdout().as_fd().try_clone_to_owned().ok();
                target.dvs(words, input.into(), output)
            });
        }
        _ => None,
    };
    let of_service = if let arguments::Command::Service(it) = command {
        it.env_files()
    } else {
        Default::default()
    };
    let (files, behind, terminal): (&[PathBuf], _, _) = match verb {
        Some(Verb::Cp(arguments)) => return copy::cp(arguments, Some(&target)),
        Some(Verb::Run(run) | Verb::Create(run)) => {
            let labels = run.life.labels()?.into_iter();
            let labels = labels.map(|(name, value)| format!("--label={name}={value}").into());
            replace(&mut words, run.command.len(), "--label-file", labels.collect());
            (&run.program.env_file, run.command.len(), run.program.tty && !run.life.detach)
        }
        Some(Verb::Exec(exec)) => (&exec.program.env_file, exec.command.len(), exec.program.tty),
        Some(Verb::Attach(_)) => (&[], 0, true),
        _ if !of_service.0.is_empty() => (&of_service.0, of_service.1, false),
        _ => return target.reached(target.shell(START, &words, Streams::Ours)?),
    };
    let opening = if files.is_empty() { String::new() } else { target.bring(files)? };
    replace(&mut words, behind, "--env-file", vec!["--env-file=/dev/fd/3".into()]);
    let terminal = terminal && std::io::stdin().is_terminal();
    let streams = if terminal { Streams::Terminal } else { Streams::Ours };
    let code = target.shell(&(opening + START), &words, streams)?;
    if code == SSH_FAILED {
        // A program can end so, too: it is taken for that if ssh works.
        target.reached(target.shell(":", &[], Streams::Own(Stdio::null(), None))?)?;
    }
    Ok(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed() {
        let parse = |text: &str| Target::parse(text).unwrap();
        let plain = parse("ssh://box");
        assert_eq!(
            (plain.destination.as_str(), plain.port, plain.program.as_str()),
            ("box", None, "dvs")
        );
        let full = parse("ssh://me@box.example:2222/opt/dvs");
        assert_eq!(full.destination, "me@box.example");
        assert_eq!((full.port, full.program.as_str()), (Some(2222), "/opt/dvs"));
        assert_eq!(parse("ssh://[::1]:22").destination, "::1");
        for wrong in [
            "box",
            "ssh://",
            "ssh://-oProxyCommand=x",
            "ssh://a@-b",
            "ssh://-a@b",
            "ssh://a:x",
            "ssh://a b",
            "tcp://a",
            "ssh://[::1",
        ] {
            let message = Target::parse(wrong).unwrap_err().message;
            assert!(message.starts_with(&format!("--host {wrong}: ")), "{message}");
        }
    }

    #[test]
    fn the_words_go_there_as_they_are() {
        let words = ["--debug", "--host", "ssh://x", "run", "--host", "--", "echo", "it's $HOME"];
        let kept = without_host(words.iter().map(OsString::from));
        assert_eq!(kept, ["--debug", "run", "--host", "--", "echo", "it's $HOME"]);
        let kept = without_host(["--host=ssh://x", "ps"].iter().map(OsString::from));
        let target = Target::parse("ssh://me@box:7").unwrap();
        let line = login_shell::command_line("a b", &["dvs".into(), "ps".into()], true);
        assert_eq!(
            ssh_arguments(&target, "a b", &kept, false),
            ["-T", "-p", "7", "--", "me@box", &line]
        );
    }

    #[test]
    fn options_are_replaced_and_a_programs_words_are_not() {
        let line = "run --file a --filer --file=b -d cat --file c";
        let mut words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        replace(&mut words, 3, "--file", vec!["new".into()]);
        assert_eq!(words, ["run", "new", "--filer", "-d", "cat", "--file", "c"]);
    }
}
