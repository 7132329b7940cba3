//! What a host keeps of its cluster, in files that only its user reads.
//!
//! ```text
//! STATE/cluster/     0700
//!   identity         the node: number, name, certificate, key
//!   roster           the members that it knows
//!   signed           the last roster as it came, to be passed on
//!   registrar        on the first node until its log exists: the authority's key, the tokens, the roster
//!   log              the consensus log
//! ```
//! Every other file is replaced as a whole (written beside it, synced, renamed), so that a power cut leaves
//! the old one or the new one.

use super::SignedRoster;
use super::core::{Registrar, Roster};
use dvs_api::error::reason;
use dvs_api::protocol::Failure;
use dvs_api::replication::Catalog;
use dvs_dvk::NodeId;
use dvs_dvk::tls::Credentials;
use dvs_store::durable::Folder;
use dvs_store::folders::private_folder;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Version of the files.
const VERSION: u16 = 1;
/// Longest file that is read.
const MAX_FILE: u64 = 4 << 20;

/// A host's place in a cluster.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster.
    pub cluster: [u8; 16],
    /// The node's number.
    pub node: u16,
    /// Its name.
    pub name: String,
    /// The node that admitted this one.
    pub registrar: u16,
    /// Where to listen.
    pub listen: SocketAddr,
    /// What others are told to connect to; `None`: where it listens.
    pub advertise: Option<SocketAddr>,
    /// Certificate, DER.
    pub(crate) certificate: Vec<u8>,
    /// Private key, PKCS#8 DER.
    pub(crate) key: Vec<u8>,
    /// When the certificate ends, seconds since 1970.
    pub ends: u64,
    /// The authority's certificate, DER.
    pub(crate) authority: Vec<u8>,
}

impl Identity {
    /// Whether others can find it.
    ///
    /// # Errors
    /// When the address names nothing that they can connect to.
    pub fn check(&self) -> Result<(), Failure> {
        super::join::reachable(self.listen, self.advertise).map(drop)
    }

    /// Stores it.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn save(&self, store: &Store) -> Result<(), Failure> {
        store.set_identity(self)
    }

    /// For the DVK.
    pub fn credentials(&self) -> Credentials {
        Credentials {
            cluster: self.cluster,
            node: NodeId(self.node),
            certificate: self.certificate.clone(),
            key: self.key.clone(),
            authority: self.authority.clone(),
        }
    }
}

impl std::fmt::Debug for Identity {
    /// Without the key.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Identity")
            .field("node", &self.node)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// What the registrar keeps.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Office {
    pub(crate) registrar: Registrar,
    /// The authority's certificate and private key.
    pub(crate) certificate: Vec<u8>,
    pub(crate) key: Vec<u8>,
}

/// The folder.
#[derive(Debug, Clone)]
pub struct Store {
    folder: PathBuf,
}

impl Store {
    /// Below a state folder.
    #[must_use]
    pub fn below(state: &Path) -> Self {
        Store { folder: state.join("cluster") }
    }

    /// The host's place; `None`: it belongs to no cluster.
    ///
    /// # Errors
    /// When the file is there and cannot be read.
    pub fn identity(&self) -> Result<Option<Identity>, Failure> {
        self.read("identity")
    }

    pub(crate) fn set_identity(&self, identity: &Identity) -> Result<(), Failure> {
        self.write("identity", identity)
    }

    pub(crate) fn roster(&self) -> Result<Roster, Failure> {
        Ok(self.read("roster")?.unwrap_or_default())
    }

    pub(crate) fn set_roster(&self, roster: &Roster) -> Result<(), Failure> {
        self.write("roster", roster)
    }

    pub(crate) fn signed(&self) -> Result<SignedRoster, Failure> {
        let (roster, signature) = self.read("signed")?.unwrap_or_default();
        Ok(SignedRoster { roster, signature })
    }

    pub(crate) fn set_signed(&self, signed: &SignedRoster) -> Result<(), Failure> {
        self.write("signed", &(&signed.roster, &signed.signature))
    }

    pub(crate) fn office(&self) -> Result<Option<Office>, Failure> {
        self.read("registrar")
    }

    pub(crate) fn set_office(&self, office: &Office) -> Result<(), Failure> {
        self.write("registrar", office)
    }

    pub(crate) fn remove_office(&self) -> Result<(), Failure> {
        dvs_store::durable::remove(&self.folder, "registrar")
            .map_err(|error| self.failed("remove", &self.folder.join("registrar"), &error))
    }

    /// The file of the consensus log.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.folder.join("log")
    }

    /// The catalog as of the last change of a placement, with revision 0. It tells which names are taken while no
    /// leader answers.
    #[must_use]
    pub fn catalog(&self) -> Catalog {
        let bytes = std::fs::read(self.folder.join("catalog-1")).unwrap_or_default();
        Catalog { revision: 0, ..postcard::from_bytes(&bytes).unwrap_or_default() }
    }

    /// Stores what [`Store::catalog`] returns.
    pub fn set_catalog(&self, catalog: &Catalog) -> std::io::Result<()> {
        dvs_store::durable::replace(&self.folder, "catalog-1", &dvs_consensus::encode(catalog))
    }

    /// The names of the members, as this host last stored them.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn member_names(&self) -> Result<Vec<String>, Failure> {
        Ok(self.roster()?.members.into_iter().map(|member| member.name).collect())
    }

    /// Makes what is found here stay. A daemon that was killed may have renamed a file and not synced
    /// that: its successor would tell others of a roster that a power cut takes back.
    pub(crate) fn settle(&self) -> Result<(), Failure> {
        self.folder
            .as_path()
            .sync_names()
            .map_err(|error| self.failed("sync", &self.folder, &error))
    }

    /// Forgets the cluster.
    ///
    /// # Errors
    /// When the files cannot be removed.
    pub fn forget(&self) -> Result<(), Failure> {
        if let Ok(Some(identity)) = self.identity() {
            // It is there only if the node was drained.
            let _ = std::fs::remove_file(
                self.folder.with_file_name(crate::eligibility::marker(&identity.name)),
            );
        }
        match std::fs::remove_dir_all(&self.folder) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(self.failed("remove", &self.folder, &error))
            }
            _ => Ok(()),
        }
    }

    fn failed(&self, what: &str, path: &Path, error: &std::io::Error) -> Failure {
        Failure::new(format!("cannot {what} {}: {}", path.display(), reason(error)))
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Failure> {
        let path = self.folder.join(name);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.failed("open", &path, &error)),
        };
        let mut bytes = Vec::new();
        file.take(MAX_FILE)
            .read_to_end(&mut bytes)
            .map_err(|error| self.failed("read", &path, &error))?;
        decode(&bytes).map(Some).ok_or_else(|| {
            Failure::new(format!(
                "{} is damaged or of another version of dvs; forget the cluster (dvs node leave --force) and join it again",
                path.display()
            ))
        })
    }

    fn write<T: Serialize>(&self, name: &str, what: &T) -> Result<(), Failure> {
        private_folder(&self.folder)?;
        let path = self.folder.join(name);
        dvs_store::durable::replace(&self.folder, name, &encode(what))
            .map_err(|error| self.failed("write", &path, &error))
    }
}

/// The content of a file.
pub(super) fn encode<T: Serialize>(what: &T) -> Vec<u8> {
    // Plain data into memory: it cannot fail.
    postcard::to_extend(what, VERSION.to_le_bytes().to_vec()).unwrap_or_default()
}

/// `None`: it is damaged, or of another version.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&VERSION.to_le_bytes())?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn files_are_private_whole_and_checked() {
        let state = std::env::temp_dir()
            .join(format!("dvs-store-{:x}", dvs_store::folders::fresh_number(17)));
        dvs_store::folders::private_folder(&state).unwrap();
        let store = Store::below(&state);
        assert!(store.identity().unwrap().is_none());
        let roster = Roster { version: 7, ..Roster::default() };
        store.set_roster(&roster).unwrap();
        assert_eq!(store.roster().unwrap(), roster);
        let path = state.join("cluster/roster");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        for damaged in [&b""[..], b"\x09\x00", b"\x01\x00\xff\xff"] {
            std::fs::write(&path, damaged).unwrap();
            assert!(store.roster().unwrap_err().message.contains("damaged"));
        }
        store.forget().unwrap();
        store.forget().unwrap();
        assert_eq!(store.roster().unwrap(), Roster::default());
        std::fs::remove_dir(&state).unwrap();
    }
}
