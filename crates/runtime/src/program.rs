//! A program as the launcher is told of it, from what the user asked for; and why it did not start.

use crate::guest::{Command, Context};
use crate::users::Identity;
use dvs_api::protocol::{
    EXIT_CANNOT_EXECUTE, EXIT_DVS, EXIT_NOT_FOUND, Failure, ProgramOptions, Text,
};
use dvs_container::launch::{
    DescriptorSource, DescriptorSpec, LaunchCredentials, LaunchSpec, LaunchStep, MAX_STRINGS,
    SessionSpec,
};
use dvs_linux::ports::LaunchFailure;
use dvs_sys::limits;
use std::path::{Path, PathBuf};

/// Standard input, output and error.
pub(crate) const STANDARD: usize = 3;

/// The launch of a program.
///
/// # Errors
/// It has no name, its guest cannot run it, or its strings are too long.
pub(crate) fn launch_spec(
    options: &ProgramOptions,
    base: &[Text],
    identity: &Identity,
    context: &Context<'_>,
) -> Result<LaunchSpec, Failure> {
    let no_program = || Failure::new("no program was given");
    options.arguments.first().filter(|path| !path.0.is_empty()).ok_or_else(no_program)?;
    let environment =
        environment(options, base, context.has_linux_tree(options).then_some(identity));
    let command = Command { arguments: options.arguments.clone(), environment };
    let Command { arguments, environment } = context.launch(command, options)?;
    let path = arguments.first().ok_or_else(no_program)?;
    let strings: usize = arguments.iter().chain(&environment).map(|text| text.0.len() + 1).sum();
    if strings > MAX_STRINGS {
        let message = format!(
            "{}: Argument list too long ({strings} bytes with the environment, {MAX_STRINGS} at most)",
            shown(path)
        );
        return Err(Failure { exit: EXIT_CANNOT_EXECUTE, message });
    }
    let words = |texts: &[Text]| texts.iter().map(|text| &text.0).collect();
    let passed = |number: usize| DescriptorSpec {
        number: i32::try_from(number).unwrap_or(0),
        source: DescriptorSource::Passed(u16::try_from(number).unwrap_or(0)),
    };
    let directory = options.directory.as_deref().unwrap_or(Path::new("/"));
    Ok(LaunchSpec {
        pid: None,
        path: path.0.clone().into(),
        search_path: !path.0.contains(&b'/'),
        arguments: words(&arguments),
        environment: words(&environment),
        directory: directory.as_os_str().as_encoded_bytes().to_vec().into(),
        umask: options.umask & 0o777,
        limits: limits::attainable(&options.limits),
        credentials: LaunchCredentials {
            uids: [identity.uid; 3],
            gids: [identity.gid; 3],
            groups: (!context.single_id).then(|| identity.groups.clone()),
            capabilities: None,
        },
        blocked_signals: 0,
        ignored_signals: options.ignored_signals,
        nice: 0,
        affinity: None,
        session: SessionSpec::New { terminal: options.terminal.map(|_| 0) },
        descriptors: (0..STANDARD).map(passed).collect(),
        hold: false,
        no_new_privileges: false,
        oom_score_adjust: None,
    })
}

/// What a container's first program was given, and later ones have unless they say otherwise, as under docker.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct Defaults {
    pub(crate) environment: Vec<Text>,
    pub(crate) user: Option<String>,
    #[serde(default, with = "dvs_api::path_bytes::option")]
    directory: Option<PathBuf>,
    limits: Vec<(u32, u64, u64)>,
}

impl From<&ProgramOptions> for Defaults {
    fn from(first: &ProgramOptions) -> Self {
        let ProgramOptions { environment, user, directory, limits, .. } = first.clone();
        Defaults { environment, user, directory, limits }
    }
}

impl Defaults {
    /// A later program with what it has left open, but for the environment.
    pub(crate) fn complete(&self, later: &ProgramOptions) -> ProgramOptions {
        ProgramOptions {
            user: later.user.clone().or_else(|| self.user.clone()),
            directory: later.directory.clone().or_else(|| self.directory.clone()),
            limits: self.limits.clone(),
            ..later.clone()
        }
    }
}

/// A base environment with `HOSTNAME`, which the programs of an image expect. Only the home knows a generated name.
pub(crate) fn with_hostname(base: &[Text], hostname: Option<&String>) -> Vec<Text> {
    let is_missing = !base.iter().any(|text| text.0.starts_with(b"HOSTNAME="));
    let variable =
        hostname.filter(|_| is_missing).map(|name| Text(format!("HOSTNAME={name}").into()));
    base.iter().cloned().chain(variable).collect()
}

/// The base with the program's own over it, and the `HOME` of `identity`.
fn environment(options: &ProgramOptions, base: &[Text], identity: Option<&Identity>) -> Vec<Text> {
    let name = |text: &Text| text.0.split(|byte| *byte == b'=').next().map(<[u8]>::to_vec);
    let mut environment: Vec<Text> = base
        .iter()
        .filter(|text| !options.environment.iter().any(|other| name(other) == name(text)))
        .cloned()
        .collect();
    environment.extend(options.environment.iter().cloned());
    if let Some(identity) = identity
        && !environment.iter().any(|text| text.0.starts_with(b"HOME="))
    {
        let home = identity.home.as_os_str().as_encoded_bytes();
        environment.push(Text([b"HOME=", home].concat()));
    }
    environment
}

/// Why a program did not start, in a shell's words and with its exit code.
pub(crate) fn not_started(options: &ProgramOptions, failure: LaunchFailure) -> Failure {
    let program = options.arguments.first().map(shown).unwrap_or_default();
    let reason = dvs_api::error::reason(&std::io::Error::from_raw_os_error(failure.errno));
    let (exit, message) = match (failure.step, failure.errno) {
        (LaunchStep::Exec, libc::ENOENT | libc::ENOTDIR) if !program.contains('/') => {
            (EXIT_NOT_FOUND, format!("{program}: command not found"))
        }
        (LaunchStep::Exec, libc::ENOENT | libc::ENOTDIR) => {
            (EXIT_NOT_FOUND, format!("{program}: {reason}"))
        }
        (LaunchStep::Exec, libc::ENOEXEC) => (
            EXIT_CANNOT_EXECUTE,
            format!("{program}: {reason}; is it a script without a first line such as #!/bin/sh?"),
        ),
        (LaunchStep::Exec, _) => (EXIT_CANNOT_EXECUTE, format!("{program}: {reason}")),
        (LaunchStep::Directory, _) => {
            let directory = options.directory.as_deref().unwrap_or(Path::new("/"));
            let message = format!(
                "the working directory {} inside the container: {reason}; give another with -w",
                directory.display()
            );
            (EXIT_DVS, message)
        }
        (_, libc::ESHUTDOWN) => {
            (EXIT_DVS, format!("{program} was not started: the container has exited"))
        }
        (step, _) => (EXIT_DVS, format!("{program} could not be started ({step:?}): {reason}")),
    };
    Failure { exit, message }
}

fn shown(text: &Text) -> String {
    String::from_utf8_lossy(&text.0).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(words: &[&str]) -> ProgramOptions {
        ProgramOptions {
            arguments: words.iter().map(|word| Text::from(*word)).collect(),
            environment: vec![Text::from("A=2")],
            umask: 0o22,
            ..ProgramOptions::default()
        }
    }

    fn root() -> Identity {
        Identity { uid: 0, gid: 0, groups: vec![], home: "/root".into() }
    }

    fn launch(program: &ProgramOptions, base: &[Text]) -> Result<LaunchSpec, Failure> {
        let (options, settings) = &Default::default();
        let context = Context { options, settings, nodes: 1, is_first: true, single_id: false };
        launch_spec(program, base, &root(), &context)
    }

    #[test]
    fn specs_have_what_was_asked_for() {
        let base = [Text::from("A=1"), Text::from("B=1")];
        let spec = launch(&options(&["make", "-j"]), &base).unwrap();
        let environment: Vec<&[u8]> = spec.environment.iter().collect();
        assert_eq!(environment, [&b"B=1"[..], b"A=2", b"HOME=/root"]);
        assert!(spec.search_path && spec.descriptors.len() == STANDARD);
        assert!(!launch(&options(&["./x"]), &[]).unwrap().search_path);
        assert!(launch(&options(&[]), &[]).is_err());
        assert!(launch(&options(&[""]), &[]).is_err());
        let long = "x".repeat(MAX_STRINGS);
        let failure = launch(&options(&["a", &long]), &[]).unwrap_err();
        assert_eq!(failure.exit, 126);
    }

    #[test]
    fn failures_speak_as_a_shell_does() {
        let failed = |word: &str, step, errno| {
            let failure = not_started(&options(&[word]), LaunchFailure { errno, step });
            (failure.exit, failure.message)
        };
        assert_eq!(
            failed("foo", LaunchStep::Exec, libc::ENOENT),
            (127, "foo: command not found".into())
        );
        assert_eq!(
            failed("/foo", LaunchStep::Exec, libc::ENOENT),
            (127, "/foo: No such file or directory".into())
        );
        assert_eq!(
            failed("/etc", LaunchStep::Exec, libc::EACCES),
            (126, "/etc: Permission denied".into())
        );
        let (exit, message) = failed("ls", LaunchStep::Directory, libc::ENOENT);
        assert!(exit == 125 && message.contains("-w"), "{message}");
        assert_eq!(failed("ls", LaunchStep::Clone, libc::EAGAIN).0, 125);
    }
}
