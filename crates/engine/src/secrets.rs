//! Named secrets and configs, and the encryption of those that containers get.
//!
//! A named one is a key `.dvs/KINDs-v1/NAME` in the cluster's key store. Its value is a line of JSON with its
//! description, followed by its sealed content. A container's record holds its own sealed copy.

use crate::Engine;
use crate::daemons::key_error;
use crate::users::{self, Census, Subject, Unreachable};
use dvs_api::deploy::DeployRequest;
use dvs_api::secret::{Keys, Kind, SecretFile, SecretMount};
use dvs_api::service::Labels;
use dvs_api::{Error, ErrorKind, Failure, names};
use dvs_dvk::coordination::{self, PutOptions};
use dvs_store::secrets::{Keyring, to_text};
use serde::{Deserialize, Serialize};

/// Most bytes of a named secret or config.
pub const MAX_NAMED: usize = 60 << 10;
/// Most bytes of all secrets and configs of a service or a replicated container, which the consensus log holds.
pub const MAX_REPLICATED: usize = 64 << 10;
/// The same for any other container.
pub const MAX_PLAIN: usize = 512 << 10;
/// Most bytes of a named one's description.
const MAX_DESCRIPTION: usize = 2 << 10;

/// A secret or config that a new container is to get.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretSpec {
    /// Where it appears.
    pub mount: SecretMount,
    /// It is never stored with the specification.
    #[serde(skip)]
    pub content: Content,
}

/// The content of a [`SecretSpec`].
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Content {
    /// That of the named one.
    #[default]
    Named,
    /// These bytes.
    Plain(Vec<u8>),
    /// Encrypted already, as in a [`SecretFile`].
    Sealed(String),
}

impl std::fmt::Debug for Content {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("(hidden)")
    }
}

/// A named secret or config.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Secret {
    /// Its name.
    pub name: String,
    /// When it was created, in seconds since 1970.
    pub created: u64,
    /// The size of its content.
    pub bytes: usize,
    /// Its labels.
    pub labels: Labels,
    /// Its encrypted content.
    #[serde(skip)]
    pub sealed: String,
}

fn key(kind: Kind, name: &str) -> String {
    format!(".dvs/{}s-v1/{name}", kind.word())
}

fn decode(entry: &coordination::Entry) -> Result<Secret, Failure> {
    let mut parts = entry.value.splitn(2, |byte| *byte == b'\n');
    let described = serde_json::from_slice(parts.next().unwrap_or_default());
    let secret = described.map_err(|error| {
        Failure::new(format!("{} is damaged ({error}); remove it, and create it again", entry.key))
    })?;
    Ok(Secret { sealed: to_text(parts.next().unwrap_or_default()), ..secret })
}

fn not_found(kind: Kind, name: &str) -> Error {
    ErrorKind::NotFound.error(format!("no {0} is called {name}; see: dvs {0} ls", kind.word()))
}

/// Refuses secrets whose contents together exceed a limit.
pub(crate) fn check_size(files: &[SecretFile], limit: usize) -> Result<(), Error> {
    if files.iter().map(|it| dvs_store::secrets::content_size(&it.sealed)).sum::<usize>() <= limit {
        return Ok(());
    }
    Err(ErrorKind::InvalidInput.error(format!(
        "its secrets and configs exceed {} KiB together; put large files into the image or a volume",
        limit >> 10
    )))
}

impl Engine {
    fn keyring(&self) -> Keyring {
        Keyring::new(&self.folders.state)
    }

    /// Creates a named secret or config. It cannot be changed afterwards.
    pub fn create_secret(
        &self,
        (kind, name): (Kind, &str),
        content: &[u8],
        labels: Labels,
    ) -> Result<(), Error> {
        let (word, invalid) = (kind.word(), |why| ErrorKind::InvalidInput.wrap(why));
        names::check(word, name).map_err(invalid)?;
        dvs_store::labels::check(&labels)?;
        let created = u64::try_from(dvs_sys::clock::real() / 1_000_000_000).unwrap_or(0);
        let secret = Secret {
            name: name.into(),
            created,
            bytes: content.len(),
            labels,
            ..Secret::default()
        };
        let description = serde_json::json!(secret).to_string();
        if !(1..=MAX_NAMED).contains(&content.len()) || description.len() > MAX_DESCRIPTION {
            return Err(invalid(Failure::new(format!(
                "{word} {name} must have from 1 byte to {} KiB, and labels of less than {} KiB; put large files into an image or a volume",
                MAX_NAMED >> 10,
                MAX_DESCRIPTION >> 10
            ))));
        }
        let (store, sealed) = (self.key_store()?, self.keyring().seal(content)?);
        let (holders, members) = (1 + self.exchange_keys()?, 1 + self.other_members().len());
        if 2 * holders <= members {
            return Err(ErrorKind::Unavailable.error(format!(
                "only {holders} of {members} hosts have taken the key for {word} {name}, and a majority must; see: dvs cluster status"
            )));
        }
        let value = [description.as_bytes(), b"\n", &sealed].concat();
        match store.put_with(
            &key(kind, name),
            value,
            PutOptions { if_revision: Some(0), lease: None },
        ) {
            Err(coordination::Error::Conflict(_)) => Err(ErrorKind::Conflict.error(format!(
                "{word} {name} exists already, and cannot be changed; choose another name"
            ))),
            stored => stored.map(drop).map_err(key_error),
        }
    }

    /// All named secrets or configs.
    pub fn secrets(&self, kind: Kind) -> Result<Vec<Secret>, Error> {
        let (entries, _) = self.key_store()?.list(&key(kind, "")).map_err(key_error)?;
        Ok(entries.iter().map(decode).collect::<Result<_, _>>()?)
    }

    /// One of them.
    pub fn secret(&self, kind: Kind, name: &str) -> Result<Secret, Error> {
        Ok(decode(&self.secret_entry(kind, name)?)?)
    }

    fn secret_entry(&self, kind: Kind, name: &str) -> Result<coordination::Entry, Error> {
        names::check(kind.word(), name).map_err(|why| ErrorKind::InvalidInput.wrap(why))?;
        let entry = self.key_store()?.get(&key(kind, name)).map_err(key_error)?;
        entry.ok_or_else(|| not_found(kind, name))
    }

    /// Removes one, unless a container or service uses it. Those on hosts that do not answer keep their copies.
    pub fn remove_secret(&self, kind: Kind, name: &str) -> Result<(), Error> {
        self.secret_entry(kind, name)?;
        let census = Census::take(self, false, Unreachable { ignore_unreachable: true });
        let mut users = census.users(Subject::Secret(kind, name))?;
        // A rollback has its own copy.
        users.retain(|it| !matches!(it, users::User::Rollback(_)));
        if !users.is_empty() {
            let users = users::describe(&users);
            return Err(
                ErrorKind::Conflict.error(format!("{} {name} is used by {users}", kind.word()))
            );
        }
        self.key_store()?.delete(&key(kind, name), None).map(drop).map_err(key_error)
    }

    /// Decrypts a sealed content. A missing key is fetched from the other members.
    pub fn open_secret(&self, sealed: &str) -> Result<Vec<u8>, Error> {
        match self.keyring().open(sealed) {
            Err(error) if error.kind == ErrorKind::NotFound => {
                self.exchange_keys()?;
                self.keyring()
                    .open(sealed)
                    .map_err(|error| ErrorKind::Unavailable.wrap(error.failure))
            }
            opened => opened,
        }
    }

    /// The decrypted content that a container would get.
    pub fn secret_content(&self, spec: &SecretSpec) -> Result<Vec<u8>, Error> {
        match &spec.content {
            Content::Plain(bytes) => Ok(bytes.clone()),
            _ => self.open_secret(&self.seal(spec)?.sealed),
        }
    }

    pub(crate) fn seal(
        &self,
        SecretSpec { mount, content }: &SecretSpec,
    ) -> Result<SecretFile, Error> {
        let sealed = match (content, &mount.source) {
            (Content::Plain(bytes), _) => to_text(&self.keyring().seal(bytes)?),
            (Content::Sealed(sealed), _) => sealed.clone(),
            (Content::Named, Some((kind, name))) => {
                let sealed = self.secret(*kind, name)?.sealed;
                // The container's home will need the key.
                self.open_secret(&sealed).map(|_| sealed)?
            }
            (Content::Named, None) => {
                let why = format!(
                    "the secret at {} has neither a name nor a content",
                    mount.target.display()
                );
                return Err(ErrorKind::InvalidInput.error(why));
            }
        };
        Ok(SecretFile { mount: mount.clone(), sealed })
    }

    /// Gives the other members this host's keys, and takes theirs. Returns how many have answered.
    pub(crate) fn exchange_keys(&self) -> Result<usize, Failure> {
        let own = self.keyring().keys()?;
        let exchange = |client: &dvs_api::client::Client| {
            Ok(vec![client.deploy::<Keys>(DeployRequest::ExchangeKeys(own.clone()))?])
        };
        let (answers, _) = self.collect(&self.other_members(), exchange);
        answers.iter().try_for_each(|(_, keys)| self.keyring().add(keys)).map(|()| answers.len())
    }

    /// For a host that has just joined: takes the keys of the first member that answers.
    pub fn fetch_secret_keys(&self) -> Result<(), Failure> {
        let ask = |daemon| {
            self.ask_daemon(daemon, |it| {
                Ok(it.deploy::<Keys>(DeployRequest::ExchangeKeys(Keys::default()))?)
            })
            .ok()
        };
        self.other_members()
            .iter()
            .find_map(ask)
            .map_or(Ok(()), |(_, keys)| self.keyring().add(&keys))
    }
}
