//! Stores a dump in a byte stream.
//!
//! The stream starts with [`MAGIC`] and the version as a little-endian `u16`. Each frame that follows
//! has a `u32` length, a `u32` checksum and a postcard-encoded [`Entry`]. The checksum is a CRC-32
//! over all payloads so far, so frames cannot be dropped or reordered. The last entry is the state.

use crate::Sink;
use crate::error::{Error, Result, failed};
use crate::image::{MAX_OBJECT_BYTES, Record, VERSION};
use crc32fast::Hasher;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::io::{Read, Write};
use std::sync::Mutex;

const MAGIC: &[u8; 8] = b"DVSCKPT\n";
/// Most bytes of one frame. Only the state comes near it.
const MAX_FRAME: u64 = 2 * MAX_OBJECT_BYTES;

/// One frame of the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// Memory.
    Record(Record),
    /// The encoded image, with whatever the caller stores beside it.
    State(ByteBuf),
}

/// Writes a dump.
pub struct Writer<W>(Mutex<(W, Hasher)>);

fn cannot_write(error: std::io::Error) -> Error {
    failed(format!("cannot write the process image: {error}"))
}

impl<W: Write + Send> Writer<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// The stream cannot be written.
    pub fn new(mut to: W) -> Result<Self> {
        to.write_all(&[&MAGIC[..], &VERSION.to_le_bytes()].concat()).map_err(cannot_write)?;
        Ok(Writer(Mutex::new((to, Hasher::new()))))
    }

    fn write(&self, entry: &Entry) -> Result<()> {
        let payload = postcard::to_stdvec(entry).map_err(|error| failed(error.to_string()))?;
        if payload.len() as u64 > MAX_FRAME {
            return Err(Error::Unsupported(format!(
                "its state apart from private memory exceeds {} MiB",
                MAX_FRAME >> 20
            )));
        }
        let (to, hasher) = &mut *self.0.lock().unwrap();
        hasher.update(&payload);
        let head = [(payload.len() as u32).to_le_bytes(), hasher.clone().finalize().to_le_bytes()];
        to.write_all(head.as_flattened())
            .and_then(|()| to.write_all(&payload))
            .map_err(cannot_write)
    }

    /// Writes the state, and returns the checksum of the whole stream.
    ///
    /// # Errors
    /// The stream cannot be written, or the state is too large.
    pub fn finish(self, state: Vec<u8>) -> Result<u32> {
        self.write(&Entry::State(state.into()))?;
        let (mut to, hasher) = self.0.into_inner().unwrap();
        to.flush().map_err(cannot_write).map(|()| hasher.finalize())
    }
}

impl<W: Write + Send> Sink for Writer<W> {
    fn send(&self, record: Record) -> Result<()> {
        self.write(&Entry::Record(record))
    }
}

/// Reads a dump, and passes each record to `apply`. Returns the state and the stream's checksum.
///
/// Damage is found only when it is reached, so read a stream once without effect before using it.
///
/// # Errors
/// The stream is truncated, altered or of another version, or `apply` failed.
pub fn read(
    mut from: impl Read,
    mut apply: impl FnMut(Record) -> Result<()>,
) -> Result<(Vec<u8>, u32)> {
    let damaged = || failed("the process image is truncated or has been altered");
    let mut take = |length: u64| {
        // The length is not trusted, so memory grows only with what is really there.
        let mut bytes = Vec::with_capacity(length.min(2 << 20) as usize);
        let read = from.by_ref().take(length).read_to_end(&mut bytes);
        read.map(|_| bytes)
            .map_err(|error| failed(format!("cannot read the process image: {error}")))
    };
    if take(8)? != MAGIC {
        return Err(failed("the file is not a process image of dvs"));
    }
    let version = u16::from_le_bytes(take(2)?.try_into().map_err(|_| damaged())?);
    if version != VERSION {
        return Err(failed(format!(
            "the process image has version {version}, and this dvs reads version {VERSION}"
        )));
    }
    let mut hasher = Hasher::new();
    loop {
        let head = u64::from_le_bytes(take(8)?.try_into().map_err(|_| damaged())?);
        let (length, checksum) = (head & 0xffff_ffff, (head >> 32) as u32);
        let payload = take(length.min(MAX_FRAME))?;
        hasher.update(&payload);
        if payload.len() as u64 != length || hasher.clone().finalize() != checksum {
            return Err(damaged());
        }
        match postcard::take_from_bytes(&payload) {
            Ok((Entry::Record(record), [])) => apply(record)?,
            Ok((Entry::State(state), [])) if take(1)?.is_empty() => {
                return Ok((state.into_vec(), checksum));
            }
            _ => return Err(damaged()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    fn records() -> Vec<Record> {
        let runs = vec![4096..4100, 8192..8193];
        vec![
            Record::Layout(Vec::new()),
            Record::Pages { pid: 2, runs: runs.clone(), bytes: vec![1; 5].into() },
            Record::Discard { pid: 2, runs },
        ]
    }

    fn stream() -> (Vec<u8>, u32) {
        let mut bytes = Vec::new();
        let writer = Writer::new(&mut bytes).unwrap();
        records().into_iter().for_each(|record| writer.send(record).unwrap());
        let checksum = writer.finish(b"state".to_vec()).unwrap();
        (bytes, checksum)
    }

    #[test]
    fn a_stream_reads_back_as_it_was_written() {
        let ((bytes, checksum), mut seen) = (stream(), Vec::new());
        let collect = |record| {
            seen.push(record);
            Ok(())
        };
        assert_eq!(read(&bytes[..], collect), Ok((b"state".to_vec(), checksum)));
        assert_eq!(seen, records());
    }

    /// `DVS_SEEDS=n` runs n thousand mutations.
    #[test]
    fn every_mutated_stream_is_refused() {
        let thousands = std::env::var("DVS_SEEDS").map_or(20, |seeds| seeds.parse().unwrap());
        let (original, mut random) = (stream().0, StdRng::seed_from_u64(1));
        for _ in 0..thousands * 1000_u64 {
            let (mut bytes, at) = (original.clone(), random.random_range(0..original.len()));
            match random.random_range(0..5) {
                0 => bytes.truncate(at),
                1 => bytes[at] = random.random(),
                2 => bytes.insert(at, random.random()),
                3 => drop(bytes.drain(at..random.random_range(at..=original.len()))),
                _ => bytes.extend_from_within(at..),
            }
            assert_eq!(read(&bytes[..], |_| Ok(())).is_ok(), bytes == original, "{bytes:?}");
        }
    }

    #[test]
    fn random_payloads_with_valid_checksums_never_yield_a_partial_entry() {
        let mut random = StdRng::seed_from_u64(2);
        for _ in 0..20_000 {
            let payload: Vec<u8> = (0..random.random_range(0..24))
                .map(|_| random.random_range(0..4) * random.random_range(0..64))
                .collect();
            let head =
                [(payload.len() as u32).to_le_bytes(), crc32fast::hash(&payload).to_le_bytes()];
            let bytes = [MAGIC, &VERSION.to_le_bytes()[..], head.as_flattened(), &payload].concat();
            if let Ok((state, _)) = read(&bytes[..], |_| Ok(())) {
                assert!(payload.ends_with(&state) && payload.len() >= state.len() + 2);
            }
        }
    }
}
