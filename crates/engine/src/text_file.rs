//! Reads the text files that users write, whichever editor saved them.

use std::fs::File;
use std::io::{Error, Read, Result};
use std::path::Path;

/// Most bytes of a compose, env or label file.
const MAX_SIZE: usize = 2 << 20;

/// Turns an I/O error into a failure that names its file.
pub fn of_file(path: impl AsRef<Path>) -> impl Fn(Error) -> dvs_api::Failure {
    move |error| {
        dvs_api::Failure::new(format!(
            "{}: {}",
            path.as_ref().display(),
            dvs_api::error::reason(&error)
        ))
    }
}

/// The content without a byte order mark and with `\n` line ends. UTF-16 becomes UTF-8; other bytes are unchanged.
pub fn read_bytes(path: &Path) -> Result<Vec<u8>> {
    decode(File::open(path)?)
}

/// The same for formats that must be Unicode. Comment lines may have any encoding.
pub fn read_text(source: impl Read) -> Result<String> {
    let bytes = decode(source)?;
    let lines = bytes.split_inclusive(|byte| *byte == b'\n').zip(1..);
    lines
        .map(|(line, number)| match str::from_utf8(line) {
            Err(_) if !line.trim_ascii_start().starts_with(b"#") => {
                Err(Error::other(format!("line {number} is not UTF-8; save the file as UTF-8")))
            }
            _ => Ok(String::from_utf8_lossy(line)),
        })
        .collect()
}

fn decode(source: impl Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if source.take(MAX_SIZE as u64 + 1).read_to_end(&mut bytes)? > MAX_SIZE {
        return Err(Error::other(format!("longer than {MAX_SIZE} bytes; split the file")));
    }
    let mut bytes = match bytes.as_slice() {
        [0xef, 0xbb, 0xbf, rest @ ..] => rest.to_vec(),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => bytes,
    };
    if bytes.contains(&0) {
        return Err(Error::other("it contains NUL bytes; save the file as UTF-8 text"));
    }
    // The end-of-file character of DOS.
    bytes.pop_if(|last| *last == 0x1a);
    let line_end = if bytes.contains(&b'\n') { b'\n' } else { b'\r' };
    let lines = bytes.split(|byte| *byte == line_end).map(|mut line| {
        while let [rest @ .., b'\r'] = line {
            line = rest;
        }
        line
    });
    Ok(lines.collect::<Vec<_>>().join(&b'\n'))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Vec<u8>> {
    let (pairs, odd) = bytes.as_chunks();
    let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>());
    let text = text.ok().filter(|_| odd.is_empty());
    text.map(String::into_bytes)
        .ok_or_else(|| Error::other("invalid UTF-16; save the file as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_and_line_ends_read_alike() {
        let windows = "\u{feff}A=é\r\nB=2\r\n";
        let little = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = windows.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [Vec::from(windows), little, big, "A=é\rB=2\r".into()] {
            assert_eq!(read_text(bytes.as_slice()).unwrap(), "A=é\nB=2\n");
        }
    }

    #[test]
    fn other_encodings_and_endless_files_are_refused() {
        assert!(read_text(&b"# \xe9\nA=\xe9"[..]).unwrap_err().to_string().starts_with("line 2"));
        assert!(read_text(std::io::repeat(b'x')).unwrap_err().to_string().starts_with("longer"));
    }
}
