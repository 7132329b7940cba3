//! Copies files into and out of a container, by a tool of DVS that runs inside it.

use crate::Engine;
use crate::line::{self, Line};
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::manage::ContainerState;
use dvs_api::protocol::{EndedHow, ProgramOptions, Request, Response, Text};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufReader, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};
use std::thread::JoinHandle;

/// Most bytes kept of what the `tar` inside complains about.
const MAX_COMPLAINT: u64 = 4096;
/// Most bytes of a [`FileStatus`] as JSON.
const MAX_STATUS: u64 = 32 << 10;
/// Why a tool ends with SIGKILL.
pub const KILLED: &str =
    "the container has ended or is out of memory, so the copy may be incomplete";

/// What is at a path in a container. A link in the last component is not followed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStatus {
    /// The file type and permission bits, as in `st_mode`.
    pub mode: u32,
    /// Its length in bytes.
    pub size: u64,
    /// The time of its last modification, in nanoseconds since 1970.
    pub modified: i64,
    /// The absolute path that a link leads to.
    pub link_target: Option<String>,
}

/// Whom unpacked files belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Owner {
    /// The container's root.
    Root,
    /// The ids that the archive has.
    Archived,
    /// This user and group.
    Ids(u32, u32),
}

/// How a tar stream is unpacked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnpackOptions {
    /// The owner of the new files.
    pub owner: Owner,
    /// A folder in the stream may replace a file.
    pub folders_replace_files: bool,
}

impl Engine {
    /// Writes a path in a container as a tar stream. With `follow`, a link's target is packed under the link's name.
    pub fn pack(
        &self,
        name: &str,
        path: &Path,
        follow: bool,
        output: OwnedFd,
    ) -> Result<(), Failure> {
        let (folder, word) = split(path)?;
        let whole = format!("{name}:{}", path.display());
        let follow = follow || ends_with_slash(path);
        if !self.test_path(name, "-e", path)? && (follow || !self.test_path(name, "-L", path)?) {
            return Err(Failure::new(format!("{whole}: No such file or directory")));
        }
        let (tar, word) = match follow {
            // With -h the links in it would be followed, too.
            true if self.test_path(name, "-d", path)? => ("tar -c -f - -C", word.join(".")),
            true => ("tar -c -h -f - -C", word.to_owned()),
            false => ("tar -c -f - -C", word.to_owned()),
        };
        let tar = words(tar, &[folder, Path::new("--"), &word]);
        Inside::start(self, name, tar, null()?, output)?.end_well(&whole)
    }

    /// Unpacks a tar stream in a folder of a container. The files belong to its root.
    pub fn unpack(&self, name: &str, folder: &Path, input: OwnedFd) -> Result<(), Failure> {
        let tar = words("tar -x -f - --no-same-owner -C", &[folder]);
        Inside::start(self, name, tar, input, null()?)?.end_well(&format!("copying into {name}"))
    }

    /// Like [`Engine::unpack`], with options.
    pub fn unpack_with(
        &self,
        name: &str,
        folder: &Path,
        input: OwnedFd,
        options: UnpackOptions,
    ) -> Result<(), Failure> {
        let options = serde_json::json!(options).to_string();
        let tool = words("unpack", &[Path::new(&options), folder]);
        Inside::start(self, name, tool, input, null()?)?.end_well(&format!("copying into {name}"))
    }

    /// Describes a path in a container, if it exists.
    pub fn file_status(&self, name: &str, path: &Path) -> Result<Option<FileStatus>, Failure> {
        let (reader, writer) = std::io::pipe().map_err(|error| streams(&error))?;
        let tool = Inside::start(self, name, words("stat", &[path]), null()?, writer.into())?;
        let answer = serde_json::from_reader(BufReader::new(reader.take(MAX_STATUS)));
        let place = format!("{name}:{}", path.display());
        tool.end_well(&place)?;
        answer.map_err(|error| Failure::new(format!("{place}: {error}")))
    }

    /// Whether a path in a container is a folder (`-d`), a link (`-L`) or leads to anything (`-e`).
    pub fn test_path(&self, name: &str, what: &str, path: &Path) -> Result<bool, Failure> {
        let test = words(&format!("test {what}"), &[path]);
        Ok(Inside::start(self, name, test, null()?, null()?)?.end()?.0 == 0)
    }
}

/// Whether a path is written with a trailing slash.
#[must_use]
pub fn ends_with_slash(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/")
}

/// Whether the content of a folder is meant, not itself: `folder/.`.
#[must_use]
pub fn means_content(path: &Path) -> bool {
    let bytes = path.as_os_str().as_bytes();
    bytes.ends_with(b"/.") || bytes == b"."
}

/// The folder in which a path inside is packed, and its name there: `.` for a folder's content.
pub fn split(path: &Path) -> Result<(&Path, &Path), Failure> {
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(Failure::new(format!("{}: write the path without '..'", path.display())));
    }
    match (path.parent(), path.file_name()) {
        (Some(folder), Some(name)) if !means_content(path) => Ok((folder, Path::new(name))),
        _ => Ok((path, Path::new("."))),
    }
}

/// The words of a program inside: fixed ones, then paths.
fn words(fixed: &str, paths: &[&Path]) -> Vec<Text> {
    let paths = paths.iter().map(|path| Text(path.as_os_str().as_bytes().to_vec()));
    fixed.split(' ').map(Text::from).chain(paths).collect()
}

/// A program in a container whose streams are ours.
struct Inside<'a> {
    engine: &'a Engine,
    line: Line,
    complaint: JoinHandle<String>,
}

impl<'a> Inside<'a> {
    /// Starts it. `input` and `output`: the program's own ends.
    fn start(
        engine: &'a Engine,
        container: &str,
        arguments: Vec<Text>,
        input: OwnedFd,
        output: OwnedFd,
    ) -> Result<Self, Failure> {
        let (client, details) = engine.find(container)?;
        let (complaints, error) = std::io::pipe().map_err(|error| streams(&error))?;
        let mut program = ProgramOptions {
            arguments,
            directory: Some("/".into()),
            user: Some("0:0".into()),
            umask: 0o22,
            ..ProgramOptions::default()
        };
        program.mark_as_built_in();
        let (name, program) = (container.to_owned(), Box::new(program));
        let (mut line, request) =
            if matches!(details.state, ContainerState::Exited | ContainerState::Created) {
                (Line::plain(client)?, Request::Visit(name, program))
            } else {
                (
                    Line::found(engine, container, client, details)?,
                    Request::Exec(name, program, line::ticket()),
                )
            };
        let descriptors = [input.as_fd(), output.as_fd(), error.as_fd()];
        line.ask(request, &descriptors)?;
        let answer = loop {
            if let Some(answer) = line.receive(&descriptors).transpose() {
                break answer;
            }
        };
        match answer {
            Ok((Response::Started { .. }, _)) => {}
            Ok((other, _)) => return Err(line.unexpected(&other)),
            Err(failure) if failure.exit == dvs_api::protocol::EXIT_NOT_FOUND => {
                return Err(Failure::new(format!(
                    "{failure}: an earlier release runs this container, and copies files with the image's tar and test; restart the container"
                )));
            }
            Err(failure) => return Err(failure),
        }
        // The program's ends are its own now: its end must be seen.
        drop((input, output, error));
        let complaint = std::thread::spawn(move || {
            let mut text = String::new();
            // What is no text is not shown.
            let _ = complaints.take(MAX_COMPLAINT).read_to_string(&mut text);
            text
        });
        Ok(Inside { engine, line, complaint })
    }

    /// Waits for its end: exit code and what it said on standard error.
    fn end(mut self) -> Result<(u8, String), Failure> {
        loop {
            let Some((response, _)) = self.line.receive(&[])? else { continue };
            match response {
                Response::Ended(ended) => {
                    if let EndedHow::Lost(why) = ended.how {
                        return Err(Failure::new(why));
                    }
                    let text = self.complaint.join().unwrap_or_default();
                    return Ok((ended.how.exit_code(), text));
                }
                Response::Notice(text) => self.engine.warn(&text),
                // By another daemon, which goes on with it.
                Response::Started { .. } => {}
                other => return Err(self.line.unexpected(&other)),
            }
        }
    }

    /// The same; an exit code other than 0 is a failure.
    fn end_well(self, what: &str) -> Result<(), Failure> {
        let engine = self.engine;
        let (code, text) = self.end()?;
        if code == 0 {
            for line in text.lines() {
                engine.warn(line.trim_start_matches("dvs: "));
            }
            return Ok(());
        }
        if i32::from(code) == 128 + libc::SIGKILL {
            return Err(Failure::new(format!("{what}: {KILLED}")));
        }
        let said = text.lines().find(|line| !line.starts_with("dvs: "));
        Err(Failure::new(said.map_or_else(
            || format!("{what}: the copy ended with exit code {code}"),
            |said| format!("{what}: {said}"),
        )))
    }
}

fn streams(error: &std::io::Error) -> Failure {
    Failure::new(format!("streams: {}", reason(error)))
}

fn null() -> Result<OwnedFd, Failure> {
    let file = File::options().read(true).write(true).open("/dev/null");
    file.map(OwnedFd::from).map_err(|error| streams(&error))
}
