//! What the cluster remembers of a project, for the time when a host does not answer.
//!
//! Each entry is a key `.dvs/projects-v1/PROJECT/KIND/NAME` in the cluster's key store, with a value in JSON.

use dvs_api::Failure;
use dvs_dvk::coordination::{self, Client, Lock};
use dvs_engine::Engine;
use dvs_engine::daemons::key_error;
use dvs_image::Digest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the lock of a command that was killed stays.
const LOCK_TTL: Duration = Duration::from_secs(3);
/// How long a command waits for another one.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(600);

/// The kinds of entries.
#[derive(Clone, Copy)]
pub(crate) enum Section {
    /// A [`Location`] for each service that runs as an unreplicated container.
    Containers,
    /// The node of each unreplicated volume.
    Volumes,
    /// The volumes that replicas create on their hosts, where they have no owner's record.
    ReplicaVolumes,
    /// A [`Version`] for each image's name.
    Images,
}

/// Where a container is.
#[derive(Serialize, serde::Deserialize)]
pub(crate) struct Location {
    pub(crate) node: String,
    pub(crate) name: String,
}

/// What an image's name means.
#[derive(Debug, Clone, Serialize, serde::Deserialize)]
pub(crate) struct Version {
    pub(crate) id: Digest,
    /// When it got that meaning, in nanoseconds since 1970.
    pub(crate) since: i64,
}

/// The entries of one project. Outside a cluster, and without a leader, there are none and nothing is stored.
#[derive(Default)]
pub(crate) struct Record {
    store: Option<Client>,
    prefix: String,
    entries: RefCell<BTreeMap<String, Vec<u8>>>,
    lock: Option<Lock>,
}

impl Record {
    /// Reads the entries. With `is_exclusive`, other commands that change the project wait while this lives.
    pub(crate) fn open(
        engine: &Engine,
        project: &str,
        is_exclusive: bool,
    ) -> Result<Record, Failure> {
        let (store, prefix) = (engine.key_store()?, format!(".dvs/projects-v1/{project}/"));
        let lock = |timeout| store.lock(&format!("dvs.project.{project}"), LOCK_TTL, timeout);
        let lock = is_exclusive.then(|| match lock(Duration::from_secs(1)) {
            Err(coordination::Error::TimedOut) => {
                engine.warn(&format!("waiting for another command that changes project {project}"));
                lock(LOCK_TIMEOUT)
            }
            taken => taken,
        });
        let lock = lock
            .transpose()
            .map_err(|error| Failure::new(format!("locking project {project}: {error}")))?;
        let (entries, _) = store.list(&prefix).map_err(key_error)?;
        let entries = RefCell::new(entries.into_iter().map(|it| (it.key, it.value)).collect());
        Ok(Record { store: Some(store), prefix, entries, lock })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.borrow().is_empty()
    }

    fn key(&self, section: Section, name: &str) -> String {
        let section = match section {
            Section::Containers => "containers",
            Section::Volumes => "volumes",
            Section::ReplicaVolumes => "replica-volumes",
            Section::Images => "images",
        };
        format!("{}{section}/{name}", self.prefix)
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, section: Section, name: &str) -> Option<T> {
        serde_json::from_slice(self.entries.borrow().get(&self.key(section, name))?).ok()
    }

    pub(crate) fn names(&self, section: Section) -> Vec<String> {
        let prefix = self.key(section, "");
        self.entries
            .borrow()
            .keys()
            .filter_map(|key| Some(key.strip_prefix(&prefix)?.to_owned()))
            .collect()
    }

    pub(crate) fn set(
        &self,
        section: Section,
        name: &str,
        value: &impl Serialize,
    ) -> Result<(), Failure> {
        let (key, value) =
            (self.key(section, name), serde_json::json!(value).to_string().into_bytes());
        if let Some(store) =
            self.writer().filter(|_| self.entries.borrow().get(&key) != Some(&value))
        {
            store.put(&key, value.clone()).map_err(key_error)?;
            self.entries.borrow_mut().insert(key, value);
        }
        Ok(())
    }

    pub(crate) fn remove(&self, section: Section, name: &str) -> Result<(), Failure> {
        let key = self.key(section, name);
        match self.writer().filter(|_| self.entries.borrow_mut().remove(&key).is_some()) {
            Some(store) => Ok(store.delete(&key, None).map(drop).map_err(key_error)?),
            None => Ok(()),
        }
    }

    fn writer(&self) -> Option<&Client> {
        self.store.as_ref().filter(|_| self.lock.is_some())
    }
}
