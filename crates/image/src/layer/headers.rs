//! The extension headers before a tar entry.
//!
//! `tar` splits PAX records at line ends instead of by their lengths. It thereby loses binary attributes and names
//! with line ends, and takes parts of a value for records.

use super::PAX_XATTR;
use std::ffi::OsStr;
use std::io::{Error, Result};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use tar::{EntryType, Header};

const BLOCK: usize = 512;

/// The fields of an entry that extension headers can override.
#[derive(Debug)]
pub(super) struct Fields {
    pub(super) path: PathBuf,
    pub(super) link: PathBuf,
    pub(super) owner: (u64, u64),
    /// Set only by a PAX record.
    pub(super) size: Option<u64>,
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Fields {
    /// Parses the bytes from the end of one entry's content to the start of the next one's.
    pub(super) fn parse(bytes: &[u8]) -> Result<Fields> {
        let (mut rest, mut records, mut long_names) =
            (&bytes[bytes.len() % BLOCK..], Vec::new(), Vec::new());
        let header = loop {
            let (block, after) = rest.split_at_checked(BLOCK).ok_or_else(malformed)?;
            let header = Header::from_byte_slice(block);
            let key: &[u8] = match header.entry_type() {
                _ if after.is_empty() => break header,
                EntryType::GNULongName => b"path",
                EntryType::GNULongLink => b"linkpath",
                EntryType::XHeader => b"",
                _ => break header,
            };
            let size = usize::try_from(header.entry_size()?).map_err(|_| malformed())?;
            let data = after.get(..size).ok_or_else(malformed)?;
            if key.is_empty() {
                records = pax_records(data).ok_or_else(malformed)?;
            } else {
                long_names.push((key, data.strip_suffix(b"\0").unwrap_or(data)));
            }
            rest = after.get(size.next_multiple_of(BLOCK)..).ok_or_else(malformed)?;
        };
        let path = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
        let number =
            |bytes| str::from_utf8(bytes).ok().and_then(|it| it.parse().ok()).ok_or_else(malformed);
        let mut fields = Fields {
            path: path(&header.path_bytes()),
            link: path(&header.link_name_bytes().unwrap_or_default()),
            owner: (header.uid().unwrap_or(0), header.gid().unwrap_or(0)),
            size: None,
            xattrs: Vec::new(),
        };
        for (key, value) in records.into_iter().chain(long_names) {
            match key {
                _ if key.starts_with(PAX_XATTR.as_bytes()) => {
                    fields.xattrs.push((key[PAX_XATTR.len()..].to_vec(), value.to_vec()));
                }
                _ if key.starts_with(b"GNU.sparse.") => {
                    return Err(Error::other(
                        "sparse files in the PAX format are not supported; pack it without --sparse",
                    ));
                }
                _ if value.is_empty() => {}
                b"path" => fields.path = path(value),
                b"linkpath" => fields.link = path(value),
                b"uid" => fields.owner.0 = number(value)?,
                b"gid" => fields.owner.1 = number(value)?,
                b"size" => fields.size = Some(number(value)?),
                _ => {}
            }
        }
        Ok(fields)
    }
}

/// Splits records of the form `LENGTH KEY=VALUE\n`.
fn pax_records(mut data: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut records = Vec::new();
    while data.first().is_some_and(|it| *it != 0) {
        let space = data.iter().position(|it| *it == b' ')?;
        let (record, rest) =
            data.split_at_checked(str::from_utf8(&data[..space]).ok()?.parse().ok()?)?;
        let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|it| *it == b'=')?;
        records.push((&pair[..equals], &pair[equals + 1..]));
        data = rest;
    }
    Some(records)
}

fn malformed() -> Error {
    Error::other("the tar stream has a malformed extension header")
}
