//! The log, in a file of the node's folder or on standard error. A persistent node logs at level `info`, and any other
//! process only if `DVS_LOG` names a level. Off, a line costs one comparison.
//!
//! Level and format are noted beside the file: the next daemon is started by another command, and goes on with them.

use dvs_store::folders::{LOG_FILE, is_at};
use log::{Level, LevelFilter, Log, Metadata, Record};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// Environment variable with the level: `error`, `warn`, `info`, `debug`, `trace`.
pub const VARIABLE: &str = "DVS_LOG";
/// Environment variable that asks for one JSON object a line, by the value `json`.
pub const FORMAT_VARIABLE: &str = "DVS_LOG_FORMAT";

/// Name of the previous log.
pub const OLDER: &str = "log.1";
/// Name of the file with level and format.
const OPTIONS: &str = "log.options";
/// Bytes at which a log becomes the older one.
const MAX_LOG: u64 = 4 << 20;

static JOURNAL: Journal =
    Journal(Mutex::new(Output { name: String::new(), file: None, json: false }));

struct Journal(Mutex<Output>);

struct Output {
    /// Who logs.
    name: String,
    /// Where to; none: standard error.
    file: Option<LogFile>,
    json: bool,
}

/// A log that a daemon and its shims append to.
struct LogFile {
    path: PathBuf,
    file: File,
}

impl LogFile {
    fn open(path: PathBuf) -> io::Result<LogFile> {
        Ok(LogFile { file: File::options().create(true).append(true).open(&path)?, path })
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.file.metadata()?.len() >= MAX_LOG {
            // Unless another writer has moved it.
            if is_at(&self.file, &self.path) {
                std::fs::rename(&self.path, self.path.with_file_name(OLDER))?;
            }
            *self = LogFile::open(self.path.clone())?;
        }
        self.file.write_all(line)
    }
}

/// Starts logging to the file `log` of a folder, if the variable says a level or one is noted there. In a forked
/// child it takes over from the parent's log.
pub fn start(name: &str, folder: &Path) {
    start_with_default(name, folder, LevelFilter::Off);
}

/// Like [`start`], with the level that applies if neither the variable nor the folder has one.
pub(crate) fn start_with_default(name: &str, folder: &Path, default: LevelFilter) {
    let (level, format) = options(folder, default);
    if level == LevelFilter::Off {
        return log::set_max_level(level);
    }
    begin(name, LogFile::open(folder.join(LOG_FILE)).ok(), level, &format);
}

/// Notes for the next daemon how this one logs, if there is a log.
pub(crate) fn note_options(folder: &Path) {
    let (level, format) = options(folder, log::max_level());
    if folder.join(LOG_FILE).exists()
        && let Err(error) = std::fs::write(folder.join(OPTIONS), format!("{level} {format}\n"))
    {
        log::warn!("{}: {error}", folder.join(OPTIONS).display());
    }
}

/// The node has ended in order: its log does not hold its folder any more.
pub(crate) fn remove(folder: &Path) {
    // Mostly there is none.
    let _ = std::fs::remove_file(folder.join(LOG_FILE));
}

/// Level and format: what the variables say, else what is noted.
fn options(folder: &Path, default: LevelFilter) -> (LevelFilter, String) {
    let noted = std::fs::read_to_string(folder.join(OPTIONS)).unwrap_or_default();
    let (level, format) = noted.split_once(' ').unwrap_or_default();
    (
        wanted().or_else(|| level.parse().ok()).unwrap_or(default),
        std::env::var(FORMAT_VARIABLE).unwrap_or_else(|_| format.trim().to_owned()),
    )
}

/// Starts logging to standard error, at the variable's level or `debug`.
pub fn start_to_standard_error(name: &str) {
    let format = std::env::var(FORMAT_VARIABLE).unwrap_or_default();
    begin(name, None, wanted().unwrap_or(LevelFilter::Debug), &format);
}

fn wanted() -> Option<LevelFilter> {
    std::env::var(VARIABLE).ok()?.parse().ok()
}

fn begin(name: &str, file: Option<LogFile>, level: LevelFilter, format: &str) {
    *JOURNAL.0.lock().unwrap_or_else(PoisonError::into_inner) =
        Output { name: name.to_owned(), file, json: format == "json" };
    // It fails when it was set before, which is what is wanted.
    let _ = log::set_logger(&JOURNAL);
    log::set_max_level(level);
}

impl Log for Journal {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // openraft reports every vote and every attempt to reach a lost host, which buries the daemon's own lines.
        let is_raft_detail =
            ["openraft", "tracing::span"].iter().any(|it| metadata.target().starts_with(it))
                && metadata.level() != Level::Error;
        metadata.level() <= log::max_level()
            && (!is_raft_detail || log::max_level() >= LevelFilter::Debug)
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let now = dvs_sys::clock::real();
        let mut output = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let line = if output.json {
            let object = serde_json::json!({
                "time": (now / 1000) as f64 / 1e6,
                "node": output.name,
                "level": record.level().as_str().to_lowercase(),
                "target": record.target(),
                "thread": std::thread::current().name(),
                "message": record.args().to_string(),
            });
            format!("{object}\n")
        } else {
            format!(
                "{:.6} {} {:5} {}: {}\n",
                jiff::Timestamp::from_nanosecond(now.into()).unwrap_or_default(),
                output.name,
                record.level(),
                record.target(),
                record.args()
            )
        };
        // A log that cannot be written must not stop what it tells about.
        let _ = match &mut output.file {
            Some(file) => file.write(line.as_bytes()),
            None => io::stderr().write_all(line.as_bytes()),
        };
    }

    fn flush(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_is_moved_once_for_all_its_writers() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name| folder.path().join(name);
        let [mut daemon, mut shim] = [(); 2].map(|()| LogFile::open(path(LOG_FILE)).unwrap());
        daemon.file.set_len(MAX_LOG).unwrap();
        daemon.write(b"one\n").unwrap();
        shim.write(b"two\n").unwrap();
        assert_eq!(std::fs::read(path(LOG_FILE)).unwrap(), b"one\ntwo\n");
        assert_eq!(path(OLDER).metadata().unwrap().len(), MAX_LOG);
    }
}
