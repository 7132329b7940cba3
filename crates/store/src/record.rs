//! What is kept of a detached container on disk: what it was made with and how its last run ended.
//!
//! One file `record` in the container's folder, replaced as a whole by a rename, so that a power cut leaves
//! the old one or the new one.

use dvs_api::error::reason;
use dvs_api::manage::{ContainerDetails, ContainerState, DetachedOptions, Health};
use dvs_api::protocol::{ContainerInfo, ContainerOptions, Failure, ProgramOptions};
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::path::{Path, PathBuf};

/// Holds one folder per node, in the state folder.
pub(crate) const FOLDER: &str = "kept";
/// Version of the record's form.
const VERSION: u16 = 4;
/// Most bytes of a record: arguments and environment (2 MiB) and room to spare.
const MAX_RECORD: u64 = 4 << 20;

/// How a run ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Exit code as a shell's.
    pub code: u8,
    /// Why, where it did not end by itself.
    pub error: Option<String>,
    /// When, seconds since 1970.
    pub at: u64,
}

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its name.
    pub name: String,
    /// When it was made, seconds since 1970.
    pub created: u64,
    /// What it was made with.
    pub options: ContainerOptions,
    /// Its first program.
    pub program: ProgramOptions,
    /// How it is kept.
    pub detached: DetachedOptions,
    /// When the last run began, seconds since 1970.
    pub started: Option<u64>,
    /// How it ended; none: it runs, or its daemon died.
    pub exit: Option<Exit>,
    /// Number of the container in its last run.
    pub number: String,
    /// Names of the nodes of the last run.
    pub nodes: Vec<String>,
    /// Restarts by itself.
    pub restarts: u32,
    /// It was stopped by hand.
    pub stopped: bool,
    /// How its first program ended, while the rest of it is being ended.
    pub ending: Option<Exit>,
}

impl Record {
    /// Whether the container has never been started.
    #[must_use]
    pub fn is_created(&self) -> bool {
        self.stopped && self.started.is_none() && self.exit.is_none()
    }

    /// What lists show of the container with this id, as far as its record knows.
    #[must_use]
    pub fn details(&self, id: u64, state: ContainerState) -> ContainerDetails {
        let words = self.program.arguments.iter().map(|word| String::from_utf8_lossy(&word.0));
        let exit = self
            .exit
            .as_ref()
            .filter(|_| !matches!(state, ContainerState::Running | ContainerState::Paused));
        let mut options = self.options.clone();
        options.labels.push((ContainerDetails::ID_LABEL.into(), format!("{id:016x}")));
        ContainerDetails {
            info: ContainerInfo {
                name: self.name.clone(),
                id: self.number.clone(),
                nodes: self.nodes.clone(),
                image: self.options.image_name(),
                placement: self.options.placement.to_string(),
                command: Vec::from_iter(words).join(" "),
                created: self.created,
                ports: Vec::new(),
            },
            state,
            detached: true,
            pid: None,
            exit: exit.map(|it| it.code),
            error: exit.and_then(|it| it.error.clone()),
            started: self.started,
            finished: exit.map(|it| it.at),
            restarts: self.restarts,
            health: Health::None,
            options,
            detached_options: self.detached.clone(),
            program: Some(self.program.clone()),
        }
    }

    /// Writes it into its folder.
    ///
    /// # Errors
    /// When the disk does not take it.
    pub fn save(&self, folder: &Path) -> Result<(), Failure> {
        let failed = |error: &std::io::Error| {
            Failure::new(format!(
                "the record of container {} cannot be stored in {}: {}",
                self.name,
                folder.display(),
                reason(error)
            ))
        };
        let bytes = self.encode()?;
        // A daemon that takes containers over saves what it has just read, and is in a hurry.
        if Record::load(folder).is_ok_and(|saved| saved == *self) {
            return Ok(());
        }
        crate::durable::replace(folder, "record", &bytes).map_err(|error| failed(&error))
    }

    /// The content of its file.
    pub fn encode(&self) -> Result<Vec<u8>, Failure> {
        postcard::to_extend(self, VERSION.to_le_bytes().to_vec())
            .map_err(|error| Failure::new(format!("the record of {}: {error}", self.name)))
    }

    /// Reads it.
    ///
    /// # Errors
    /// A sentence: it is not there, not whole, or of another version.
    pub fn load(folder: &Path) -> Result<Record, String> {
        let mut bytes = Vec::new();
        std::fs::File::open(folder.join("record"))
            .and_then(|file| file.take(MAX_RECORD).read_to_end(&mut bytes))
            .map_err(|error| reason(&error))?;
        Record::decode(&bytes)
    }

    /// Parses the content of its file.
    pub fn decode(bytes: &[u8]) -> Result<Record, String> {
        let (version, body) = bytes.split_first_chunk().ok_or("it is empty")?;
        let version = u16::from_le_bytes(*version);
        if version != VERSION {
            return Err(format!("it is of version {version}, and this dvs knows {VERSION}"));
        }
        match postcard::take_from_bytes(body) {
            Ok((record, [])) => Ok(record),
            _ => Err("it is damaged".to_owned()),
        }
    }
}

/// The folder that holds the detached containers of a node.
pub fn folder_of_node(state: &Path, node: &str) -> PathBuf {
    state.join(FOLDER).join(node)
}

/// The writable layer of an unreplicated container, below the container's folder.
#[must_use]
pub fn files(folder: &Path) -> PathBuf {
    folder.join("files")
}

/// The id of a detached container, which names its folders on every host and outlasts its runs.
#[must_use]
pub fn id_of(folder: &Path) -> Option<u64> {
    u64::from_str_radix(folder.file_name()?.to_str()?, 16).ok()
}

/// A detached container as its record has it.
#[derive(Debug)]
pub struct Kept {
    /// Name of its home.
    pub node: String,
    /// Its name.
    pub name: String,
    /// Number of its last run.
    pub id: String,
    /// What it was made with.
    pub options: ContainerOptions,
}

/// The containers that any node keeps in a state folder, whether that node runs or not.
///
/// # Errors
/// When a record cannot be read.
pub fn kept(state: &Path) -> Result<Vec<Kept>, Failure> {
    let below = |folder: PathBuf| {
        std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let mut all = Vec::new();
    for folder in below(state.join(FOLDER)).flat_map(below) {
        match Record::load(&folder) {
            Ok(Record { name, number, options, .. }) => {
                let node = folder.parent().and_then(Path::file_name).unwrap_or_default();
                all.push(Kept {
                    node: node.to_string_lossy().into_owned(),
                    name,
                    id: number,
                    options,
                });
            }
            // Just being made or removed.
            Err(_) if !folder.join("record").exists() => {}
            Err(why) => {
                return Err(Failure::new(format!(
                    "the record of the container in {} cannot be read: {why}; remove that folder if you do not need it",
                    folder.display()
                )));
            }
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_survive_and_damage_is_seen() {
        let folder = tempfile::tempdir().unwrap();
        let record = Record {
            name: "web".into(),
            created: 1,
            options: ContainerOptions { millicpus: Some(500), ..ContainerOptions::default() },
            program: ProgramOptions { umask: 0o22, ..ProgramOptions::default() },
            detached: DetachedOptions::default(),
            started: Some(2),
            exit: Some(Exit { code: 3, error: None, at: 4 }),
            number: "ab".into(),
            nodes: vec!["n1".into()],
            restarts: 1,
            stopped: true,
            ending: None,
        };
        assert!(Record::load(folder.path()).unwrap_err().contains("No such file"));
        record.save(folder.path()).unwrap();
        record.save(folder.path()).unwrap();
        assert_eq!(Record::load(folder.path()), Ok(record.clone()));
        let path = folder.path().join("record");
        let whole = std::fs::read(&path).unwrap();
        for length in [0, 1, 2, whole.len() - 1] {
            std::fs::write(&path, &whole[..length]).unwrap();
            assert!(Record::load(folder.path()).is_err(), "{length}");
        }
        for version in [2, 3, 9] {
            std::fs::write(&path, [&[version], &whole[1..]].concat()).unwrap();
            let error = Record::load(folder.path()).unwrap_err();
            assert_eq!(error, format!("it is of version {version}, and this dvs knows 4"));
        }
        assert!(record.save(Path::new("/no/such")).unwrap_err().message.contains("web"));
    }
}
