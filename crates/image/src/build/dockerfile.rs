//! Parses a Dockerfile into steps. Variables are expanded later, when a step runs.

use super::flags::Flags;
use super::lines::{self, HereDocument, Line};
use super::words;
use crate::error::{Context, Result, fail};
use serde_json::Value;

/// Most instructions of a file.
const MAX_STEPS: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Command {
    Exec(Vec<String>),
    Shell(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Operation {
    From { image: String, name: Option<String> },
    Run(Command),
    Copy { sources: Vec<String>, destination: String, is_add: bool },
    Arg(String),
    Cmd(Command),
    Entrypoint(Command),
    Env(String),
    Expose(Vec<String>),
    Healthcheck(Option<Command>),
    Label(String),
    Maintainer(String),
    OnBuild(String),
    Shell(Vec<String>),
    StopSignal(String),
    User(String),
    Volume(Vec<String>),
    Workdir(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) line: Line,
    pub(super) escape: char,
    pub(super) operation: Operation,
    pub(super) flags: Flags,
}

/// Parses instructions. Errors begin with the line number.
pub(super) fn parse(text: &str) -> Result<Vec<Step>> {
    let escape = lines::escape_of(text)?;
    let lines = lines::split(text, escape)?;
    if let Some(line) = lines.get(MAX_STEPS) {
        return fail(format!("line {}: more than {MAX_STEPS} instructions", line.number));
    }
    lines.iter().map(|line| step(line, escape).context(format!("line {}", line.number))).collect()
}

fn step(line: &Line, escape: char) -> Result<Step> {
    let (keyword, rest) = first_word(&line.text);
    let keyword = keyword.to_ascii_uppercase();
    let known: &[&str] = match keyword.as_str() {
        "FROM" => &["platform"],
        "RUN" => &["mount", "network"],
        "COPY" => &["from", "chown", "chmod", "link", "exclude", "parents"],
        "ADD" => &["checksum", "chown", "chmod", "link", "exclude", "keep-git-dir", "unpack"],
        "HEALTHCHECK" => &["interval", "timeout", "start-period", "start-interval", "retries"],
        _ => &[],
    };
    let (flags, text) = Flags::parse(&format!("{keyword:.40}"), known, rest)?;
    let operation = operation(&keyword, text, line, escape).context(format!("{keyword:.40}"))?;
    Ok(Step { line: line.clone(), escape, operation, flags })
}

fn operation(keyword: &str, text: &str, line: &Line, escape: char) -> Result<Operation> {
    let operation = match keyword {
        "FROM" => from(text)?,
        "RUN" => Operation::Run(program(text)?),
        "COPY" | "ADD" => {
            let mut sources = list(text)?;
            let Some(destination) = sources.pop().filter(|_| !sources.is_empty()) else {
                return fail("it needs a source and a destination");
            };
            if line.documents.iter().any(|it| it.marker == destination) {
                return fail("a here-document cannot be the destination");
            }
            Operation::Copy { sources, destination, is_add: keyword == "ADD" }
        }
        "ARG" if words::split(text, escape).iter().any(|it| it.starts_with('=')) => {
            return fail("write NAME or NAME=VALUE");
        }
        "ARG" => Operation::Arg(text.into()),
        "CMD" => Operation::Cmd(command(text)?),
        "ENTRYPOINT" => Operation::Entrypoint(command(text)?),
        "ENV" => words::pairs(text, escape).map(|_| Operation::Env(text.into()))?,
        "LABEL" => words::pairs(text, escape).map(|_| Operation::Label(text.into()))?,
        "EXPOSE" => Operation::Expose(text.split_ascii_whitespace().map(Into::into).collect()),
        "HEALTHCHECK" => Operation::Healthcheck(match first_word(text) {
            (kind, "") if kind.eq_ignore_ascii_case("NONE") => None,
            (kind, rest) if kind.eq_ignore_ascii_case("CMD") => Some(program(rest)?),
            _ => return fail("write CMD and a command, or NONE alone"),
        }),
        "MAINTAINER" => Operation::Maintainer(text.into()),
        "ONBUILD" => {
            let trigger = first_word(text).0.to_ascii_uppercase();
            if ["ONBUILD", "FROM", "MAINTAINER"].contains(&trigger.as_str()) {
                return fail(format!("{trigger} cannot be a trigger"));
            }
            Operation::OnBuild(
                text.to_owned()
                    + &String::from_iter(line.documents.iter().map(HereDocument::written)),
            )
        }
        "SHELL" => match json(text)? {
            Some(words) if !words.is_empty() => Operation::Shell(words),
            _ => return fail(r#"write a JSON array, such as ["/bin/sh", "-c"]"#),
        },
        "STOPSIGNAL" => Operation::StopSignal(text.into()),
        "USER" => Operation::User(text.into()),
        "VOLUME" => match list(text)? {
            paths if paths.is_empty() => return fail("it needs a path"),
            paths => Operation::Volume(paths.iter().map(|it| it.trim().into()).collect()),
        },
        "WORKDIR" => Operation::Workdir(text.into()),
        _ => return fail("there is no such instruction"),
    };
    if text.is_empty() { fail("it needs an argument") } else { Ok(operation) }
}

fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(|it: char| it.is_ascii_whitespace()).unwrap_or((text, ""));
    (word, rest.trim())
}

fn from(text: &str) -> Result<Operation> {
    let is_name = |name: &str| {
        name.starts_with(|it: char| it.is_ascii_alphabetic())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
    };
    match Vec::from_iter(text.split_ascii_whitespace())[..] {
        [image] => Ok(Operation::From { image: image.into(), name: None }),
        [image, word, name] if word.eq_ignore_ascii_case("AS") && is_name(name) => {
            Ok(Operation::From { image: image.into(), name: Some(name.to_lowercase()) })
        }
        _ => fail(
            "write IMAGE or IMAGE AS NAME; a name begins with a letter, and has only letters, digits and -_.",
        ),
    }
}

/// The strings of the JSON array that a text begins with. As in BuildKit, the text after the array does not count.
fn json(text: &str) -> Result<Option<Vec<String>>> {
    let Some(Ok(items)) = serde_json::Deserializer::from_str(text).into_iter::<Vec<Value>>().next()
    else {
        return Ok(None);
    };
    let words = items.iter().map(|it| it.as_str().map(str::to_owned)).collect::<Option<_>>();
    words.map_or_else(|| fail("the JSON array can hold only strings"), |words| Ok(Some(words)))
}

fn list(text: &str) -> Result<Vec<String>> {
    Ok(json(text)?.unwrap_or_else(|| text.split_ascii_whitespace().map(Into::into).collect()))
}

fn command(text: &str) -> Result<Command> {
    Ok(json(text)?.map_or_else(|| Command::Shell(text.into()), Command::Exec))
}

/// A command that cannot be empty.
fn program(text: &str) -> Result<Command> {
    match command(text)? {
        Command::Exec(words) if words.is_empty() => fail("it needs a command"),
        Command::Shell(text) if text.is_empty() => fail("it needs a command"),
        command => Ok(command),
    }
}
