//! The environment of a program: the caller's, so that a build finds CC, CFLAGS and the like, less
//! what belongs to the login session (it names sockets and places that are not inside) and what
//! looks like a secret; then files and `-e`, which may name those.

use crate::Caller;
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::protocol::Text;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Names (a `*` at the end: beginnings) of variables that belong to the caller's session.
const SESSION: [&str; 28] = [
    "DISPLAY",
    "WAYLAND_DISPLAY",
    "XAUTHORITY",
    "XDG_RUNTIME_DIR",
    "XDG_SESSION_*",
    "XDG_SEAT*",
    "XDG_VTNR",
    "DBUS_*",
    "SSH_*",
    "GPG_AGENT_INFO",
    "GPG_TTY",
    "NOTIFY_SOCKET",
    "LISTEN_*",
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "MANAGERPID",
    "SYSTEMD_*",
    "WINDOWID",
    "TMUX*",
    "STY",
    "DESKTOP_SESSION",
    "SESSION_MANAGER",
    "OLDPWD",
    "PWD",
    "HOSTNAME",
    "MAIL",
    "TMPDIR",
    "DVS_*",
];

type Variables = BTreeMap<OsString, OsString>;

fn is_of_session(name: &OsStr) -> bool {
    let upper = name.to_string_lossy().to_ascii_uppercase();
    SESSION.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(beginning) => upper.starts_with(beginning),
        None => upper == *pattern,
    })
}

fn is_secret(name: &OsStr, value: &OsStr) -> bool {
    super::credentials::is_secret(&name.to_string_lossy(), &value.to_string_lossy())
}

/// The names of the caller's variables that an environment lacks because they look like secrets.
pub(crate) fn withheld(caller: &Variables, environment: &[Text]) -> Vec<String> {
    let is_set = |name: &OsStr| {
        environment
            .iter()
            .any(|it| it.0.split(|byte| *byte == b'=').next() == Some(name.as_bytes()))
    };
    let secrets =
        caller.iter().filter(|(name, value)| is_secret(name, value) && !is_of_session(name));
    secrets
        .filter(|it| !is_set(it.0))
        .map(|it| it.0.to_string_lossy().escape_debug().to_string())
        .collect()
}

/// What the environment is made from.
pub(crate) struct Sources<'a> {
    /// The caller's variables.
    pub(crate) caller: &'a Variables,
    /// Texts of `--env-file`, with their paths for messages.
    pub(crate) files: Vec<(&'a Path, Vec<u8>)>,
    /// `-e`.
    pub(crate) options: &'a [OsString],
    /// Whether a path of the caller is seen inside, for `HOME`.
    pub(crate) shows: &'a dyn Fn(&Path) -> bool,
    /// The caller's variables are passed (`run`), or only those that are named (`exec`, which adds
    /// them to the container's own).
    pub(crate) inherit: bool,
    /// `TERM` is passed even without `inherit`.
    pub(crate) passes_term: bool,
}

/// Builds the environment. Where `HOME` is missing the node puts the user's in.
///
/// # Errors
/// A malformed `-e` or line of a file.
pub(crate) fn build(sources: &Sources<'_>) -> Result<Vec<Text>, Failure> {
    let mut variables = Variables::new();
    for (name, value) in sources.caller {
        let is_wanted = sources.inherit || sources.passes_term && name == "TERM";
        if is_wanted && !is_of_session(name) && !is_secret(name, value) {
            variables.insert(name.clone(), value.clone());
        }
    }
    if !variables.get(OsStr::new("HOME")).is_some_and(|home| (sources.shows)(Path::new(home))) {
        variables.remove(OsStr::new("HOME"));
    }
    if sources.inherit {
        variables.entry("PATH".into()).or_insert_with(|| {
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".into()
        });
    }
    apply_files(&mut variables, sources.caller, &sources.files)?;
    for option in sources.options {
        apply(&mut variables, sources.caller, option)
            .map_err(|what| Failure::new(format!("-e: {what}")))?;
    }
    Ok(variables.into_iter().map(|(name, value)| text(name, &value)).collect())
}

/// Only the variables that options and files name.
pub fn named(
    options: &[OsString],
    files: &[PathBuf],
    caller: &Caller,
) -> Result<Vec<Text>, Failure> {
    build(&Sources {
        caller: &caller.environment,
        files: read(files, caller)?,
        options,
        shows: &|_| false,
        inherit: false,
        passes_term: false,
    })
}

/// The texts of `--env-file`.
///
/// # Errors
/// When one cannot be read.
pub(crate) fn read<'a>(
    paths: &'a [PathBuf],
    caller: &Caller,
) -> Result<Vec<(&'a Path, Vec<u8>)>, Failure> {
    let mut files = Vec::new();
    for path in paths {
        let text = crate::text_file::read_bytes(&caller.path(path)).map_err(|error| {
            Failure::new(format!("--env-file {}: {}", path.display(), reason(&error)))
        })?;
        files.push((path.as_path(), text));
    }
    Ok(files)
}

/// What files set, as one that means the same on another machine.
///
/// # Errors
/// When one cannot be read, or has a malformed line.
pub fn as_one_file(paths: &[PathBuf], caller: &Caller) -> Result<Vec<u8>, Failure> {
    let mut variables = Variables::new();
    apply_files(&mut variables, &caller.environment, &read(paths, caller)?)?;
    let mut lines = Vec::new();
    for (name, value) in variables {
        if value.as_bytes().contains(&b'\n') {
            let name = name.display();
            return Err(Failure::new(format!(
                "{name} has several lines; give it by -e {name}=VALUE"
            )));
        }
        lines.push(text(name, &value).0);
    }
    Ok(lines.join(&b'\n'))
}

fn apply_files(
    variables: &mut Variables,
    caller: &Variables,
    files: &[(&Path, Vec<u8>)],
) -> Result<(), Failure> {
    for (path, text) in files {
        for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
            let line = line.strip_suffix(b"\r").unwrap_or(line).trim_ascii_start();
            if line.is_empty() || line.starts_with(b"#") {
                continue;
            }
            assignment(line)
                .and_then(|word| apply(variables, caller, OsStr::from_bytes(&word)))
                .map_err(|what| {
                    Failure::new(format!("{}, line {}: {what}", path.display(), index + 1))
                })?;
        }
    }
    Ok(())
}

/// A file's line as `NAME=VALUE` or `NAME`. The value is literal, as in docker, but `export` and `NAME = VALUE` work.
fn assignment(line: &[u8]) -> Result<Vec<u8>, String> {
    let mut parts = line.splitn(2, |byte| *byte == b'=');
    let (left, value) = (parts.next().unwrap_or_default(), parts.next());
    let words: Vec<&[u8]> =
        left.split(u8::is_ascii_whitespace).filter(|it| !it.is_empty()).collect();
    let ([name] | [b"export", name]) = words[..] else {
        return Err(format!(
            "'{}' is not a variable's name; write NAME=VALUE",
            String::from_utf8_lossy(left)
        ));
    };
    Ok(match value {
        Some(value) if left.ends_with(name) => [name, b"=", value].concat(),
        Some(value) => [name, b"=", value.trim_ascii_start()].concat(),
        None => name.to_vec(),
    })
}

fn text(name: OsString, value: &OsStr) -> Text {
    let mut bytes = name.into_vec();
    bytes.push(b'=');
    bytes.extend_from_slice(value.as_bytes());
    Text(bytes)
}

/// One `NAME=VALUE` or `NAME` (the caller's, if set).
fn apply(variables: &mut Variables, caller: &Variables, word: &OsStr) -> Result<(), String> {
    let bytes = word.as_bytes();
    let mut parts = bytes.splitn(2, |byte| *byte == b'=');
    let name = OsStr::from_bytes(parts.next().unwrap_or_default());
    if name.is_empty() || bytes.contains(&0) {
        return Err(format!("'{}' is not NAME=VALUE or NAME", word.to_string_lossy()));
    }
    match parts.next() {
        Some(value) => {
            variables.insert(name.to_owned(), OsStr::from_bytes(value).to_owned());
        }
        None => {
            if let Some(value) = caller.get(name) {
                variables.insert(name.to_owned(), value.clone());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    static CALLER: std::sync::LazyLock<Variables> = std::sync::LazyLock::new(|| {
        [
            ("CC", "clang"),
            ("PATH", "/opt/bin:/bin"),
            ("HOME", "/home/u"),
            ("SSH_AUTH_SOCK", "/run/x"),
            ("GITHUB_TOKEN", "s3cret"),
            ("SIGNING_KEY", "k"),
            ("PWD", "/home/u/p"),
        ]
        .map(|(name, value)| (name.into(), value.into()))
        .into()
    });

    fn sources<'a>(options: &'a [OsString], shows: &'a dyn Fn(&Path) -> bool) -> Sources<'a> {
        Sources {
            passes_term: true,
            caller: &CALLER,
            files: Vec::new(),
            options,
            shows,
            inherit: true,
        }
    }

    fn lines(environment: &[Text]) -> Vec<String> {
        environment.iter().map(|text| String::from_utf8(text.0.clone()).unwrap()).collect()
    }

    #[test]
    fn a_build_finds_its_variables_and_secrets_stay() {
        let built = lines(&build(&sources(&[], &|_| false)).unwrap());
        assert_eq!(built, ["CC=clang", "PATH=/opt/bin:/bin"]);
    }

    #[test]
    fn options_name_what_is_held_back() {
        let options = ["GITHUB_TOKEN", "X=1=2", "E=", "MISSING"].map(OsString::from);
        let built = lines(&build(&sources(&options, &|_| true)).unwrap());
        assert!(built.contains(&"GITHUB_TOKEN=s3cret".to_owned()));
        assert!(built.contains(&"X=1=2".to_owned()) && built.contains(&"E=".to_owned()));
        assert!(built.contains(&"HOME=/home/u".to_owned()), "shown inside");
        assert!(!built.iter().any(|line| line.starts_with("MISSING")));
        let wrong = [OsString::from("=x")];
        assert!(build(&sources(&wrong, &|_| true)).unwrap_err().message.contains("NAME=VALUE"));
    }

    #[test]
    fn files_come_before_options() {
        let options = [OsString::from("A=option")];
        let mut both = sources(&options, &|_| false);
        both.files = vec![(Path::new("f"), b" # note\nA=file\r\n B=2\n \nCC\n".to_vec())];
        let built = lines(&build(&both).unwrap());
        assert!(built.contains(&"A=option".to_owned()) && built.contains(&"B=2".to_owned()));
        both.files = vec![(Path::new("f"), b"B=2\n=oops\n".to_vec())];
        assert!(build(&both).unwrap_err().message.starts_with("f, line 2:"));
    }

    #[test]
    fn exec_passes_only_what_is_named() {
        let mut exec = sources(&[], &|_| false);
        exec.inherit = false;
        assert_eq!(build(&exec).unwrap(), []);
    }

    #[test]
    fn shell_style_lines_set_the_variable_that_they_name() {
        for (line, word) in [
            ("export A=1", "A=1"),
            ("A = 1", "A=1"),
            ("A= '1' ", "A= '1' "),
            ("export=1", "export=1"),
        ] {
            assert_eq!(assignment(line.as_bytes()).unwrap(), word.as_bytes());
        }
        assert!(assignment(b"set A=1").unwrap_err().contains("'set A'"));
    }
}
