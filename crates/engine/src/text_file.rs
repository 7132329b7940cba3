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

/// The [decoded](dvs_api::text::decode) content, with `\n` line ends.
pub fn read_text(source: impl Read) -> Result<String> {
    let mut bytes = Vec::new();
    if source.take(MAX_SIZE as u64 + 1).read_to_end(&mut bytes)? > MAX_SIZE {
        return Err(Error::other(format!("longer than {MAX_SIZE} bytes; split the file")));
    }
    let text = dvs_api::text::decode(&bytes)?;
    if text.contains('\0') {
        return Err(Error::other("it contains NUL bytes; save the file as UTF-8 text"));
    }
    // The end-of-file character of DOS.
    let text = text.strip_suffix('\x1a').unwrap_or(&text);
    let line_end = if text.contains('\n') { '\n' } else { '\r' };
    let lines = text.split(line_end).map(|line| line.trim_end_matches('\r'));
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

/// The same for a path, as the bytes of UTF-8.
pub fn read_bytes(path: &Path) -> Result<Vec<u8>> {
    File::open(path).and_then(read_text).map(String::into_bytes)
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
        assert!(read_text(&b"# e\nA=\xe9"[..]).unwrap_err().to_string().starts_with("line 2"));
        assert!(read_text(std::io::repeat(b'x')).unwrap_err().to_string().starts_with("longer"));
    }
}
