//! Reads the text files that users write: configs, scripts, tokens, passwords and certificates.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The limit for a file of tokens or with a password, in bytes. It has room for 10,000 tokens.
pub const MAX_SECRET_BYTES: usize = 1 << 20;

/// Some editors on Windows begin a file with it.
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Like [`read`], for the file at a path.
///
/// # Errors
/// As [`read`].
pub fn open(path: impl AsRef<Path>, limit: usize) -> io::Result<String> {
    read(File::open(path)?, limit)
}

/// Returns the text of a file, without a leading byte order mark.
///
/// # Errors
/// If it cannot be read, has more than `limit` bytes, or is not UTF-8.
pub fn read(file: impl Read, limit: usize) -> io::Result<String> {
    let bytes = read_bytes(file, limit)?;

    // The letters of ASCII in UTF-16 are valid UTF-8, with a NUL beside each.
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let text_len = valid.find('\0').unwrap_or(valid.len());
    if text_len < bytes.len() {
        let line = valid[..text_len].matches('\n').count() + 1;
        let why = format!("line {line} is not UTF-8 text; save the file as UTF-8");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }

    // The buffer is reused, so that a caller who wipes a secret wipes the only copy.
    let mut text = String::from_utf8(bytes).map_err(io::Error::other)?;
    if text.starts_with(BYTE_ORDER_MARK) {
        text.drain(..BYTE_ORDER_MARK.len());
    }
    Ok(text)
}

/// Returns the content of a file as it is.
///
/// # Errors
/// If it cannot be read, or has more than `limit` bytes.
pub fn read_bytes(file: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        let why = format!("the file is too large: expected at most {limit} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_byte_order_mark_is_dropped() {
        let text = read("\u{feff}# ü\r\n\u{feff}".as_bytes(), 100).unwrap();
        assert_eq!(text, "# ü\r\n\u{feff}");
    }

    #[test]
    fn another_encoding_is_refused_with_its_line() {
        for (bytes, line) in [(&b"a\n# pr\xfcfung\n"[..], 2), (b"\xff\xfea\0", 1), (b"a\0\n\0", 1)] {
            let error = read(bytes, 100).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line {line} is not UTF-8")), "{error}");
        }
    }

    #[test]
    fn an_endless_file_is_refused_at_the_limit() {
        assert_eq!(read(&b"abc"[..], 3).unwrap(), "abc");
        assert_eq!(read(io::repeat(b'a'), 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
