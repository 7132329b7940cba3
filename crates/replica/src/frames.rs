//! Reads and writes the frames of `dvs_api::coordination` without copying or allocating their bodies.

use dvs_api::coordination::{HEADER_BYTES, parse_header};
use std::io::{Error, ErrorKind, IoSlice, Read, Result, Write};

/// Writes a frame whose body is the concatenation of some parts.
pub(crate) fn write<'a>(
    mut writer: impl Write,
    parts: impl Iterator<Item = &'a [u8]> + Clone,
) -> Result<()> {
    let length =
        u32::try_from(parts.clone().map(<[u8]>::len).sum::<usize>()).map_err(Error::other)?;
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&length.to_le_bytes());
    let mut slices = vec![IoSlice::new(&header)];
    for part in parts {
        slices.push(IoSlice::new(part));
    }
    let mut rest = slices.as_mut_slice();
    while !rest.is_empty() {
        match writer.write_vectored(rest) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut rest, written),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Reads a frame into a buffer that only grows, and returns its body.
pub(crate) fn read(mut reader: impl Read, buffer: &mut Vec<u8>) -> Result<&[u8]> {
    let mut header = [0; HEADER_BYTES];
    reader.read_exact(&mut header)?;
    let (_, length) = parse_header(header)?;
    buffer.resize(length.max(buffer.len()), 0);
    reader.read_exact(&mut buffer[..length]).map(|()| &buffer[..length])
}
