//! Encrypts secrets and configs, with keys that are in no log, record or backup.
//!
//! Each key is a file `STATE/secret-keys-1/ID`. A sealed value is the version 1, the key's id, a random nonce, and the
//! content under ChaCha20-Poly1305.

pub mod files;

use crate::folders::private_folder;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use dvs_api::error::reason;
use dvs_api::secret::Keys;
use dvs_api::{Error, ErrorKind, Failure};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::io;
use std::path::{Path, PathBuf};

const VERSION: u8 = 1;

/// The keys of one host.
#[derive(Debug, Clone)]
pub struct Keyring {
    folder: PathBuf,
}

fn cipher(key: &[u8; 32]) -> Result<LessSafeKey, Failure> {
    let key = UnboundKey::new(&CHACHA20_POLY1305, key);
    key.map(LessSafeKey::new).map_err(|_| Failure::new("the key for secrets is invalid"))
}

/// The form of a sealed value in JSON.
#[must_use]
pub fn to_text(sealed: &[u8]) -> String {
    BASE64_STANDARD.encode(sealed)
}

/// The size of the content of a sealed value in that form.
#[must_use]
pub fn content_size(text: &str) -> usize {
    let overhead = 1 + size_of::<u64>() + NONCE_LEN + CHACHA20_POLY1305.tag_len();
    (text.trim_end_matches('=').len() * 3 / 4).saturating_sub(overhead)
}

impl Keyring {
    /// The keyring in a state folder. Neither needs to exist.
    #[must_use]
    pub fn new(state: &Path) -> Keyring {
        Keyring { folder: state.join("secret-keys-1") }
    }

    /// Reads all keys.
    pub fn keys(&self) -> Result<Keys, Failure> {
        let entries = match self.folder.read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Keys::default()),
            entries => entries.map_err(|error| self.failed(&error))?,
        };
        let mut keys = Keys::default();
        for entry in entries.flatten() {
            let Ok(id) = u64::from_str_radix(&entry.file_name().to_string_lossy(), 16) else {
                continue;
            };
            let bytes = std::fs::read(entry.path()).map_err(|error| self.failed(&error))?;
            // Another host can replace a damaged one.
            keys.0.extend(bytes.try_into().ok().map(|key| (id, key)));
        }
        Ok(keys)
    }

    /// Stores the keys that are new, durably.
    pub fn add(&self, keys: &Keys) -> Result<(), Failure> {
        let known = self.keys()?;
        for (id, key) in keys.0.iter().filter(|it| !known.0.contains_key(it.0)) {
            private_folder(&self.folder)?;
            let store = || {
                // Two requests may bring the same key at once.
                let lock = std::fs::File::open(&self.folder)?;
                lock.lock()?;
                crate::durable::replace(&self.folder, &format!("{id:016x}"), key)?;
                std::fs::File::open(self.folder.join(".."))?.sync_all()
            };
            store().map_err(|error| self.failed(&error))?;
        }
        Ok(())
    }

    /// Encrypts a value. The first one creates a key.
    pub fn seal(&self, content: &[u8]) -> Result<Vec<u8>, Failure> {
        let (id, key) = match self.keys()?.0.pop_first() {
            Some(known) => known,
            None => {
                let new = (u64::from_le_bytes(dvs_dvk::tls::secret()), dvs_dvk::tls::secret());
                self.add(&Keys([new].into())).map(|()| new)?
            }
        };
        let (nonce, mut body): ([u8; NONCE_LEN], _) = (dvs_dvk::tls::secret(), content.to_vec());
        cipher(&key)?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut body)
            .map_err(|_| Failure::new("the secret is too long"))?;
        Ok([&[VERSION][..], &id.to_le_bytes(), &nonce, &body].concat())
    }

    /// Decrypts a value in its text form. The error is of the kind `NotFound` if this host lacks the key.
    pub fn open(&self, text: &str) -> Result<Vec<u8>, Error> {
        let damaged = || Failure::new("a secret is damaged, or needs a newer dvs; create it again");
        let sealed = BASE64_STANDARD.decode(text).map_err(|_| damaged())?;
        let (id, rest) = sealed
            .strip_prefix(&[VERSION])
            .and_then(<[u8]>::split_first_chunk)
            .ok_or_else(damaged)?;
        let (id, (nonce, body)) =
            (u64::from_le_bytes(*id), rest.split_first_chunk().ok_or_else(damaged)?);
        let key = self.keys()?.0.remove(&id).ok_or_else(|| {
            ErrorKind::NotFound.error(format!(
                "the key {id:016x} for secrets is missing; bring back a host that has it, or copy it to {}",
                self.folder.display()
            ))
        })?;
        let mut body = body.to_vec();
        let opened = cipher(&key)?.open_in_place(
            Nonce::assume_unique_for_key(*nonce),
            Aad::empty(),
            &mut body,
        );
        Ok(opened.map_err(|_| damaged())?.to_vec())
    }

    fn failed(&self, error: &io::Error) -> Failure {
        Failure::new(format!("{}: {}", self.folder.display(), reason(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_unchanged_and_with_its_key() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (one, other) = (Keyring::new(one.path()), Keyring::new(other.path()));
        let sealed = one.seal(b"password").unwrap();
        assert_eq!(content_size(&to_text(&sealed)), 8);
        assert_ne!(sealed, one.seal(b"password").unwrap());
        assert_eq!(other.open(&to_text(&sealed)).unwrap_err().kind, ErrorKind::NotFound);
        other.add(&one.keys().unwrap()).unwrap();
        assert_eq!(other.open(&to_text(&sealed)).unwrap(), b"password");
        for index in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[index] ^= 1;
            assert!(
                one.open(&to_text(&changed)).is_err()
                    && one.open(&to_text(&sealed[..index])).is_err()
            );
        }
    }
}
