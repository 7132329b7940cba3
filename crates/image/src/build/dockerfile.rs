//! Parses a Dockerfile into steps. Variables are expanded later, when a step runs.

use super::lines::{self, HereDocument, Line};
use super::words::Expander;
use crate::error::{Context, Result, fail};
use parse_dockerfile::{
    self as syntax, HealthcheckArguments, Instruction, JsonOrStringArray, UnescapedString,
};

/// Most instructions of a file.
const MAX_STEPS: usize = 4096;
/// Stands for `<<` while `parse_dockerfile` reads a line whose here-documents are already split off.
const MASK: &str = "\u{e000}";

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
    flags: Vec<(String, String)>,
}

impl Step {
    /// The expanded values of a flag.
    pub(super) fn flags(&self, name: &str, expander: &Expander) -> Result<Vec<String>> {
        self.flags.iter().filter(|it| it.0 == name).map(|it| expander.word(&it.1)).collect()
    }

    /// The last of them, unless it is empty.
    pub(super) fn flag(&self, name: &str, expander: &Expander) -> Result<Option<String>> {
        Ok(self.flags(name, expander)?.pop().filter(|it| !it.is_empty()))
    }
}

/// Parses instructions. Errors begin with the line number.
pub(super) fn parse(text: &str) -> Result<Vec<Step>> {
    let escape = lines::escape_of(text);
    let lines = lines::split(text, escape)?;
    if let Some(line) = lines.get(MAX_STEPS) {
        return fail(format!("line {}: more than {MAX_STEPS} instructions", line.number));
    }
    lines.iter().map(|line| step(line, escape).context(format!("line {}", line.number))).collect()
}

fn step(line: &Line, escape: char) -> Result<Step> {
    let file = format!(
        "#escape={escape}\nFROM scratch\n{}\n",
        line.text.replace("<<", MASK).replace('\r', " ")
    );
    let (keyword, rest) = line.text.split_once(char::is_whitespace).unwrap_or((&line.text, ""));
    let parsed = syntax::parse(&file).or_else(|error| {
        let message = error.to_string();
        fail(format!(
            "{keyword:.40}: {:.200}",
            message.split(" at line ").next().unwrap_or_default()
        ))
    })?;
    let Some(instruction) = parsed.instructions.get(1) else {
        return fail("an instruction is expected");
    };
    let (flags, known): (&[syntax::Flag<'_>], &[&str]) = match instruction {
        Instruction::From(it) => (&it.options, &["platform"]),
        Instruction::Run(it) => (&it.options, &["mount", "network"]),
        Instruction::Copy(it) => (&it.options, &["from", "chown", "chmod", "link"]),
        Instruction::Add(it) => (&it.options, &["checksum", "chown", "chmod", "link"]),
        Instruction::Healthcheck(it) => {
            (&it.options, &["interval", "timeout", "start-period", "start-interval", "retries"])
        }
        _ => (&[], &[]),
    };
    let flags = Vec::from_iter(
        flags.iter().map(|it| (text(&it.name), it.value.as_ref().map(text).unwrap_or_default())),
    );
    if let Some((name, _)) = flags.iter().find(|it| !known.contains(&it.0.as_str())) {
        return fail(format!(
            "{keyword} --{name} is not supported; there are --{}",
            known.join(", --")
        ));
    }
    if let Some((name, _)) = flags.iter().find(|(name, value)| value.is_empty() && name != "link") {
        return fail(format!("write --{name}=VALUE"));
    }
    let operation = match instruction {
        Instruction::From(it) => Operation::From {
            image: text(&it.image),
            name: it.as_.as_ref().map(|it| text(&it.1).to_lowercase()),
        },
        Instruction::Run(it) => Operation::Run(command(&it.arguments)?),
        Instruction::Copy(it) => copy(&it.src, &it.dest, false),
        Instruction::Add(it) => copy(&it.src, &it.dest, true),
        Instruction::Arg(it) => Operation::Arg(text(&it.arguments)),
        Instruction::Cmd(it) => Operation::Cmd(command(&it.arguments)?),
        Instruction::Entrypoint(it) => Operation::Entrypoint(command(&it.arguments)?),
        Instruction::Env(it) => Operation::Env(text(&it.arguments)),
        Instruction::Expose(it) => Operation::Expose(texts(&it.arguments)),
        Instruction::Healthcheck(it) => Operation::Healthcheck(match &it.arguments {
            HealthcheckArguments::Cmd { arguments, .. } => Some(command(arguments)?),
            _ => None,
        }),
        Instruction::Label(it) => Operation::Label(text(&it.arguments)),
        Instruction::Maintainer(it) => Operation::Maintainer(text(&it.name)),
        Instruction::Onbuild(_) => Operation::OnBuild(
            rest.trim().to_owned()
                + &String::from_iter(line.documents.iter().map(HereDocument::written)),
        ),
        Instruction::Shell(it) => Operation::Shell(texts(&it.arguments)),
        Instruction::Stopsignal(it) => Operation::StopSignal(text(&it.arguments)),
        Instruction::User(it) => Operation::User(text(&it.arguments)),
        Instruction::Volume(it) => Operation::Volume(match &it.arguments {
            JsonOrStringArray::Json(paths) => texts(&paths.value),
            JsonOrStringArray::String(paths) => texts(paths),
        }),
        Instruction::Workdir(it) => Operation::Workdir(text(&it.arguments)),
        _ => return fail(format!("{keyword} is not supported")),
    };
    Ok(Step { line: line.clone(), escape, operation, flags })
}

fn text(word: &UnescapedString<'_>) -> String {
    word.value.replace(MASK, "<<")
}

fn texts(words: &[UnescapedString<'_>]) -> Vec<String> {
    words.iter().map(text).collect()
}

fn command(command: &syntax::Command<'_>) -> Result<Command> {
    match command {
        syntax::Command::Exec(words) => Ok(Command::Exec(texts(&words.value))),
        syntax::Command::Shell(line) => Ok(Command::Shell(line.value.replace(MASK, "<<"))),
        _ => fail("this form of command is not supported"),
    }
}

fn copy(
    sources: &[syntax::Source<'_>],
    destination: &UnescapedString<'_>,
    is_add: bool,
) -> Operation {
    let sources = sources
        .iter()
        .filter_map(|it| if let syntax::Source::Path(path) = it { Some(text(path)) } else { None });
    Operation::Copy { sources: sources.collect(), destination: text(destination), is_add }
}
