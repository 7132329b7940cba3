//! The headers of one entry: pax records, then a ustar block.

use super::{BLOCK, MAX_RECORDS, padding};
use std::io::{Error, ErrorKind, Read, Result};
use tar::{EntryType, Header};

const XATTR: &[u8] = b"SCHILY.xattr.";
const NANOSECONDS: i128 = 1_000_000_000;

/// Seconds and nanoseconds since 1970.
type Time = (i64, u32);

/// An entry without its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) kind: EntryType,
    /// Starts with `./`. That of a directory ends with `/`.
    pub(super) path: Vec<u8>,
    /// Of a link.
    pub(super) target: Vec<u8>,
    pub(super) owner: (u32, u32),
    /// Permission bits.
    pub(super) mode: u32,
    pub(super) accessed: Time,
    pub(super) modified: Time,
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The bytes that follow in the archive.
    pub(super) size: u64,
    /// The length of a file with holes. Its bytes start with a map.
    pub(super) sparse_size: Option<u64>,
}

/// What a reader finds next.
pub(super) enum Item {
    Comment(Vec<u8>),
    Entry(Entry),
}

pub(super) fn damaged(what: &str) -> Error {
    Error::new(ErrorKind::InvalidData, format!("the archive is damaged ({what})"))
}

/// A global header with a comment, which other readers ignore.
pub(super) fn comment(text: &str) -> Vec<u8> {
    extension(EntryType::XGlobalHeader, &record(b"comment", text.as_bytes()))
}

fn record(key: &[u8], value: &[u8]) -> Vec<u8> {
    // The length counts its own digits.
    let rest = key.len() + value.len() + 3;
    let length = rest + (rest + rest.to_string().len()).to_string().len();
    [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat()
}

fn extension(kind: EntryType, records: &[u8]) -> Vec<u8> {
    let mut header = block(kind, b"./PaxHeader", records.len() as u64);
    header.set_cksum();
    [header.as_bytes(), records, padding(records.len() as u64)].concat()
}

fn block(kind: EntryType, name: &[u8], size: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.as_old_mut().name.iter_mut().zip(name).for_each(|(to, from)| *to = *from);
    header
}

fn format_time((seconds, nanoseconds): Time) -> String {
    let total = i128::from(seconds) * NANOSECONDS + i128::from(nanoseconds);
    let sign = if total < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", total.abs() / NANOSECONDS, total.abs() % NANOSECONDS)
}

fn parse_time(text: &[u8]) -> Option<Time> {
    let (seconds, fraction) =
        str::from_utf8(text).ok()?.split_once('.').filter(|it| it.1.len() == 9)?;
    let total: i128 = format!("{seconds}{fraction}").parse().ok()?;
    Some((total.div_euclid(NANOSECONDS).try_into().ok()?, total.rem_euclid(NANOSECONDS) as u32))
}

pub(super) fn parse_number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// A key cannot contain `=`, so GNU tar escapes that and `%` in the names of attributes.
fn escape(name: &[u8]) -> Vec<u8> {
    let escaped = |byte: &u8| match byte {
        b'=' | b'%' => format!("%{byte:02X}").into_bytes(),
        _ => vec![*byte],
    };
    name.iter().flat_map(escaped).collect()
}

fn unescape(mut key: &[u8]) -> Vec<u8> {
    let mut name = Vec::new();
    while let [first, rest @ ..] = key {
        let (byte, rest) = match key {
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            _ => (*first, rest),
        };
        name.push(byte);
        key = rest;
    }
    name
}

impl Entry {
    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        // A reader that does not know sparse files must not take the map for the file.
        let name =
            if self.sparse_size.is_some() { b"./GNUSparseFile.0/data" } else { &self.path[..] };
        let mut header = block(self.kind, name, self.size);
        header
            .as_old_mut()
            .linkname
            .iter_mut()
            .zip(&self.target)
            .for_each(|(to, from)| *to = *from);
        header.set_mode(self.mode);
        header.set_uid(self.owner.0.into());
        header.set_gid(self.owner.1.into());
        header.set_mtime(self.modified.0.max(0).cast_unsigned());
        header.set_cksum();
        let mut records = Vec::new();
        let mut add = |key: &[u8], value: &[u8]| records.extend(record(key, value));
        if let Some(size) = self.sparse_size {
            add(b"GNU.sparse.major", b"1");
            add(b"GNU.sparse.minor", b"0");
            add(b"GNU.sparse.name", &self.path);
            add(b"GNU.sparse.realsize", size.to_string().as_bytes());
        }
        for (key, value) in [(&b"path"[..], name), (b"linkpath", &self.target)] {
            if value.len() > header.as_old().name.len() {
                add(key, value);
            }
        }
        add(b"mtime", format_time(self.modified).as_bytes());
        add(b"atime", format_time(self.accessed).as_bytes());
        self.xattrs.iter().for_each(|(name, value)| add(&[XATTR, &escape(name)].concat(), value));
        if records.len() > MAX_RECORDS {
            return Err(Error::other(format!(
                "its path and attributes exceed {MAX_RECORDS} bytes"
            )));
        }
        Ok([&extension(EntryType::XHeader, &records)[..], header.as_bytes()].concat())
    }

    fn decode(header: &Header, mut records: &[u8]) -> Option<Entry> {
        let text = |field: &[u8]| Vec::from_iter(field.iter().copied().take_while(|it| *it != 0));
        let id = |id: Result<u64>| u32::try_from(id.ok()?).ok().filter(|it| *it != u32::MAX);
        let mut entry = Entry {
            kind: header.entry_type(),
            path: text(&header.as_old().name),
            target: text(&header.as_old().linkname),
            owner: (id(header.uid())?, id(header.gid())?),
            mode: header.mode().ok()? & 0o7777,
            accessed: (0, 0),
            modified: (0, 0),
            xattrs: Vec::new(),
            size: header.entry_size().ok()?,
            sparse_size: None,
        };
        while !records.is_empty() {
            match next_record(&mut records)? {
                (b"path" | b"GNU.sparse.name", path) => entry.path = path.into(),
                (b"linkpath", target) => entry.target = target.into(),
                (b"mtime", time) => entry.modified = parse_time(time)?,
                (b"atime", time) => entry.accessed = parse_time(time)?,
                (b"GNU.sparse.realsize", size) => entry.sparse_size = Some(parse_number(size)?),
                (b"GNU.sparse.major", b"1") | (b"GNU.sparse.minor", b"0") => {}
                (key, value) => {
                    entry.xattrs.push((unescape(key.strip_prefix(XATTR)?), value.into()));
                }
            }
        }
        Some(entry)
    }
}

fn next_record<'a>(records: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let digits = records.iter().position(|it| *it == b' ')?;
    let (record, rest) = records.split_at_checked(parse_number(&records[..digits])?)?;
    let pair = record.get(digits + 1..)?.strip_suffix(b"\n")?;
    let equals = pair.iter().position(|it| *it == b'=')?;
    *records = rest;
    Some((&pair[..equals], &pair[equals + 1..]))
}

fn read_block(from: &mut impl Read) -> Result<Header> {
    let mut bytes = [0; BLOCK];
    from.read_exact(&mut bytes)?;
    let header = Header::from_byte_slice(&bytes).clone();
    let mut expected = header.clone();
    expected.set_cksum();
    if expected.as_bytes() == &bytes { Ok(header) } else { Err(damaged("a header is invalid")) }
}

/// Reads the next headers.
pub(super) fn read(from: &mut impl Read) -> Result<Item> {
    let (invalid, first) = (|| damaged("a header is invalid"), read_block(from)?);
    let length =
        first.entry_size().ok().filter(|it| *it <= MAX_RECORDS as u64).ok_or_else(invalid)?;
    let mut records = vec![0; length as usize + padding(length).len()];
    from.read_exact(&mut records)?;
    // The checksum does not cover its own header, so nothing in a header may vary freely.
    let kind = first.entry_type();
    if extension(kind, &records[..length as usize]) != [first.as_bytes(), &records[..]].concat() {
        return Err(invalid());
    }
    let mut records = &records[..length as usize];
    match kind {
        EntryType::XHeader => Entry::decode(&read_block(from)?, records).map(Item::Entry),
        EntryType::XGlobalHeader => next_record(&mut records)
            .filter(|(key, _)| *key == b"comment" && records.is_empty())
            .map(|(_, text)| Item::Comment(text.into())),
        _ => None,
    }
    .ok_or_else(invalid)
}
