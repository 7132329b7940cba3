//! Decodes the text files that users write.

use std::borrow::Cow;
use std::io::{Error, Result};

/// UTF-8, or UTF-16 if a byte order mark says so. The mark is dropped.
///
/// # Errors
/// The bytes are malformed in that encoding.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let before = text.chars().take_while(|it| *it != char::REPLACEMENT_CHARACTER);
        let (line, name) = (1 + before.filter(|it| *it == '\n').count(), encoding.name());
        return Err(Error::other(format!("line {line} is not {name}; save the file as UTF-8")));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_text_is_refused_with_its_line() {
        for (bytes, start) in [
            (&b"A=1\n# \xe9\n"[..], "line 2 is not UTF-8;"),
            (b"\xef\xbb\xbfA=\xc3", "line 1 is not UTF-8;"),
            (b"\xff\xfeA\0\n\0B", "line 2 is not UTF-16LE;"),
            (b"\xfe\xff\xd8\0\0A", "line 1 is not UTF-16BE;"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.starts_with(start), "{error}");
        }
        assert_eq!(decode("\u{fffd}".as_bytes()).unwrap(), "\u{fffd}");
    }
}
