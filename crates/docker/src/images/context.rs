//! The build context that a client uploads.

use crate::http::{MAX_UPLOAD, Problem, Result};
use dvs_engine::text_file;
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The size of a block of a tar archive.
const BLOCK: u64 = 512;

/// Counts the bytes of a stream, and limits them.
struct Counted<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1.set(self.1.get() + length as u64);
        if self.1.get() > MAX_UPLOAD {
            return Err(io::Error::other(format!("it exceeds {} GiB", MAX_UPLOAD >> 30)));
        }
        Ok(length)
    }
}

/// Unpacks a tar archive, which may be compressed. No entry leaves the folder.
pub(super) fn unpack(body: impl Read, folder: &Path) -> io::Result<()> {
    let length = Cell::new(0);
    // The docker command leaves out the last padding and the end marker when it adds a Dockerfile.
    let padded =
        Counted(dvs_image::decompress(body)?, &length).chain(io::repeat(0).take(2 * BLOCK));
    let (mut archive, mut folders) = (tar::Archive::new(padded), Vec::new());
    archive.set_preserve_permissions(true);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let end = entry.raw_file_position() + entry.header().entry_size()?;
        if entry.header().entry_type().is_dir() {
            // Its mode may forbid filling it.
            folders.push(entry);
        } else {
            refuse_special_file(&entry)?;
            entry.unpack_in(folder)?;
        }
        if length.get() < end {
            return Err(io::Error::other("the archive is cut short"));
        }
    }
    folders.into_iter().rev().try_for_each(|mut entry| entry.unpack_in(folder).map(drop))
}

/// The library would write an empty file in place of a FIFO or device.
fn refuse_special_file(entry: &tar::Entry<'_, impl Read>) -> io::Result<()> {
    let kind = entry.header().entry_type();
    if kind.is_fifo() || kind.is_character_special() || kind.is_block_special() {
        return Err(io::Error::other(format!(
            "{} is a FIFO or device; list it in .dockerignore",
            entry.path()?.display()
        )));
    }
    Ok(())
}

/// Reads a text file of the context. A link must not lead out of it.
pub(super) fn read_text(context: &Path, name: &str) -> Result<Option<String>> {
    let inside = |link: &Path| context.join(link.strip_prefix("/").ok()?).read_link().ok();
    let path = dvs_sys::symlinks::resolve(&Path::new("/").join(name), inside).unwrap_or_default();
    let path = context.join(path.strip_prefix("/").unwrap_or(&path));
    path.is_file()
        .then(|| File::open(path).and_then(text_file::read_text))
        .transpose()
        .map_err(Problem::of_field(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_may_lack_its_padding_but_no_content() {
        let (mut archive, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_size(4);
        header.set_mode(0o644);
        archive.append_data(&mut header, "file", &b"data"[..]).unwrap();
        let bytes = archive.into_inner().unwrap();
        for (length, is_whole) in [(bytes.len(), true), (516, true), (515, false), (200, false)] {
            let folder = tempfile::tempdir().unwrap();
            assert_eq!(unpack(&bytes[..length], folder.path()).is_ok(), is_whole, "{length}");
        }
    }
}
