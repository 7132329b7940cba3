//! Runs another `dvs` command in a child process.
//!
//! Creating a container pins images and reads the working directory for the life of its process, which a server must
//! not do. The arguments pass on standard input, because other users can read a command line.

use super::error::{Kind, Problem};
use crate::arguments::CommandLine;
use crate::failure::{Failure, of_clap};
use clap::Parser;
use serde_json::Value;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Returns the command's output, which must be JSON.
pub(super) fn run(words: &[String]) -> Result<Value, Problem> {
    if words.iter().any(|word| word.contains('\0')) {
        return Err(Kind::InvalidInput.problem("a string contains a NUL character; remove it"));
    }
    parse(words).map_err(|failure| Kind::InvalidInput.problem(failure))?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("dvs").args(["internal", "from-input"]).current_dir("/");
    let output = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .and_then(|mut child| {
            let written = child.stdin.take().map_or(Ok(()), |mut input| {
                input.write_all(Value::from(words).to_string().as_bytes())
            });
            child.wait_with_output().and_then(|output| written.map(|()| output))
        });
    let output =
        output.map_err(|error| Kind::Unavailable.problem(format!("cannot run dvs: {error}")))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    match errors.lines().last().and_then(|line| line.strip_prefix("dvs: ")) {
        _ if output.status.success() => {
            serde_json::from_slice(&output.stdout).map_err(|error| Kind::Internal.problem(error))
        }
        Some(message) => Err(Kind::Failed.problem(message)),
        None => {
            Err(Kind::Internal.problem(format!("dvs ended with {}: {errors:.500}", output.status)))
        }
    }
}

/// In the child: the command to execute.
pub(crate) fn read() -> Result<CommandLine, Failure> {
    let words: Vec<String> = serde_json::from_reader(std::io::stdin().lock())
        .map_err(|error| Failure::new(format!("the arguments on standard input: {error}")))?;
    parse(&words)
}

fn parse(words: &[String]) -> Result<CommandLine, Failure> {
    CommandLine::try_parse_from(["dvs"].into_iter().chain(words.iter().map(String::as_str)))
        .map_err(|error| Failure::new(of_clap(&error)))
}
