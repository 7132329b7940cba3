//! Checks that a file is a static x86-64 executable (elf(5)).

use super::StartError;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The start of a 64-bit little-endian ELF file.
const MAGIC: &[u8] = b"\x7fELF\x02\x01";

pub(super) fn open(path: &Path) -> Result<File, StartError> {
    let refuse =
        |exit, what: &str| StartError { exit, message: format!("{}: {what}", path.display()) };
    // Opening a FIFO must not wait for a writer.
    let opened = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let file = opened.map_err(|error| match error.kind() {
        ErrorKind::NotFound => refuse(127, "no such program; give the path of a static executable"),
        _ => refuse(126, &error.to_string()),
    })?;
    match has_interpreter(&file) {
        Ok(false) => Ok(file),
        Ok(true) => Err(refuse(
            126,
            "a native guest cannot load libraries; link it statically, or use --vos linux",
        )),
        Err(_) => Err(refuse(
            126,
            "not an x86-64 executable; give a static program that is linked with dvs-native",
        )),
    }
}

fn has_interpreter(file: &File) -> io::Result<bool> {
    let field = |offset: u64, length: usize| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes[..length], offset).map(|()| u64::from_le_bytes(bytes))
    };
    if !field(0, MAGIC.len())?.to_le_bytes().starts_with(MAGIC)
        || field(18, 2)? != libc::EM_X86_64.into()
    {
        return Err(ErrorKind::InvalidData.into());
    }
    let (table, size, count) = (field(32, 8)?, field(54, 2)?, field(56, 2)?);
    for index in 0..count {
        if field(table.saturating_add(index * size), 4)? == libc::PT_INTERP.into() {
            return Ok(true);
        }
    }
    Ok(false)
}
