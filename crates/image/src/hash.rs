//! SHA-256 digests of byte streams.

use crate::Digest;
use crate::error::{Result, fail};
use ring::digest::{Context, SHA256};
use std::io::{self, BufReader, Read, Write};

/// Bytes read or written at a time.
pub(crate) const BUFFER: usize = 256 << 10;

/// A writer that hashes and counts what passes through it.
pub(crate) struct Hashing<W> {
    pub(crate) inner: W,
    pub(crate) length: u64,
    context: Context,
}

impl<W> Hashing<W> {
    pub(crate) fn new(inner: W) -> Self {
        Hashing { inner, length: 0, context: Context::new(&SHA256) }
    }

    /// Continues the same digest with another writer.
    pub(crate) fn redirect<T>(self, inner: T) -> Hashing<T> {
        Hashing { inner, length: self.length, context: self.context }
    }

    pub(crate) fn digest(&self) -> Digest {
        Digest::from_hex(&hex::encode(self.context.clone().finish())).expect("SHA-256 has 32 bytes")
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.context.update(&bytes[..written]);
        self.length += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Copies a stream and hashes it.
pub(crate) fn copy<W: Write>(from: impl Read, to: W) -> io::Result<Hashing<W>> {
    let mut hashing = Hashing::new(to);
    io::copy(&mut BufReader::with_capacity(BUFFER, from), &mut hashing)?;
    Ok(hashing)
}

/// The digest of some bytes.
#[must_use]
pub fn digest_of(bytes: &[u8]) -> Digest {
    let mut hashing = Hashing::new(());
    hashing.context.update(bytes);
    hashing.digest()
}

pub(crate) fn verify(found: &Digest, expected: &Digest) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    fail(format!(
        "wrong digest {} instead of {}; the source is damaged, so get it again",
        found.short(),
        expected.short()
    ))
}
