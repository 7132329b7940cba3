//! Layers as tar streams and as folders.
//!
//! An unpacked layer keeps OCI's whiteout files, which the file server reads. Root gives files their real owners; an
//! ordinary user [stores](dvs_fs::tree::host::stored) them in an attribute.

pub(crate) mod changes;
mod headers;
pub(crate) mod pack;
pub(crate) mod stack;
#[cfg(test)]
mod tests;
pub(crate) mod unpack;

use crate::hash::BUFFER;
use dvs_fs::tree::host::{stored, xattr};
use dvs_sys::hostfile;
use std::io::{self, BufReader, Read};
use std::os::fd::BorrowedFd;

/// Most bytes of a layer or archive, packed or unpacked.
pub(crate) const MAX_BYTES: u64 = 128 << 30;
/// Most entries of a layer.
pub(crate) const MAX_ENTRIES: usize = 2_000_000;
/// Most components of a path.
const MAX_DEPTH: usize = 256;
const WHITEOUT: &str = ".wh.";
const OPAQUE: &str = ".wh..wh..opq";
/// The prefix of extended attributes in a PAX header.
const PAX_XATTR: &str = "SCHILY.xattr.";

fn is_root() -> bool {
    dvs_store::folders::own_uid() == 0
}

/// Whether layers carry an extended attribute. The file server would interpret those of overlayfs.
fn is_portable_xattr(name: &[u8]) -> bool {
    xattr::is_shown(name) && !name.starts_with(b"user.overlay.")
}

/// Sets the owner and mode that containers see. `mode` includes the file type.
///
/// # Errors
/// Those of the file system.
pub fn set_owner(fd: BorrowedFd<'_>, (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    let is_root = is_root();
    if is_root {
        hostfile::set_owner(fd, Some(uid), Some(gid))?;
    }
    match mode & libc::S_IFMT {
        libc::S_IFLNK => Ok(()),
        libc::S_IFREG | libc::S_IFDIR if !is_root => stored::set_owner(fd, uid, gid, mode).map_err(|error| match error.kind() {
    io::ErrorKind::Unsupported => io::Error::other("the state folder's file system has no user attributes, which store the owners of files; set DVS_STATE_DIR to a folder on a local disk"),
    _ => error,
}),
        _ => Ok(hostfile::set_mode(fd, mode)?),
    }
}

/// The format of a stream, by its first bytes: `gzip`, `zstd`, `xz`, `bzip2`, or else `tar`.
pub(crate) fn format_of(head: &[u8]) -> &'static str {
    match head {
        [0x1f, 0x8b, ..] => "gzip",
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => "zstd",
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => "xz",
        [b'B', b'Z', b'h', _, b'1', b'A', ..] => "bzip2",
        _ => "tar",
    }
}

/// Reads the first tar block's worth of a stream.
pub(crate) fn head(from: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    from.take(512).read_to_end(&mut head).map(|_| head)
}

/// Decompresses a stream if it is compressed.
///
/// # Errors
/// It cannot be read, or its compression is neither gzip nor zstd.
pub fn decompress<'a>(mut from: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let head = head(&mut from)?;
    let format = format_of(&head);
    let whole = BufReader::with_capacity(BUFFER, io::Cursor::new(head).chain(from));
    match format {
        "gzip" => Ok(Box::new(flate2::bufread::MultiGzDecoder::new(whole))),
        "zstd" => Ok(Box::new(zstd::Decoder::with_buffer(whole)?)),
        "tar" => Ok(Box::new(whole)),
        _ => Err(io::Error::other(format!("it is compressed with {format}; decompress it first"))),
    }
}

/// Runs `produce` in another thread, and passes what it writes to `consume`.
pub(crate) fn pipeline<T: Send>(
    produce: impl FnOnce(io::PipeWriter) -> io::Result<T> + Send,
    consume: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> io::Result<T> {
    let (reader, writer) = io::pipe()?;
    // A smaller pipe is only slower.
    let _ = dvs_sys::pipe::set_capacity(&writer, 1 << 20);
    std::thread::scope(|scope| {
        let producer = std::thread::Builder::new().spawn_scoped(scope, || produce(writer))?;
        let mut reader = BufReader::with_capacity(BUFFER, reader);
        let consumed = consume(&mut reader).and_then(|()| io::copy(&mut reader, &mut io::sink()));
        drop(reader);
        match producer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            produced => consumed.and(produced),
        }
    })
}

/// Adds a path to an error's message.
pub(crate) fn at(path: &std::path::Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{:.200}: {error}", path.to_string_lossy()))
}
