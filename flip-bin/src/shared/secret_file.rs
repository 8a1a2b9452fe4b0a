//! Reads files of tokens and keys: whole, or not at all.

use std::io::{self, Read};

use zeroize::Zeroizing;

/// The largest token file, in bytes. That is enough for over 10,000 tokens.
pub const MAX_TOKEN_FILE_BYTES: u64 = 1 << 20;

/// Returns the text of a file, or an error if it has more than `limit` bytes.
pub fn read(file: impl Read, limit: u64) -> io::Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new(Vec::new());
    file.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        let why =
            format!("the file is too large: expected at most {limit} bytes; check that it is the right one");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }

    let text = str::from_utf8(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(Zeroizing::new(text.to_owned()))
}
