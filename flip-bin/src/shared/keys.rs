//! Keys of a cluster and their ids, as text.

use std::io;
use std::path::Path;

use anyhow::{Context, anyhow};
use flip_core::config::ClusterKey;
use flip_runtime::text_file;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use super::new_file::{self, Readers};

/// The largest key file, in bytes.
const MAX_KEY_FILE_BYTES: usize = 4096;

/// The placeholder in a request for the key in the daemon's config file.
pub const KEY_FROM_CONFIG: &str = "config";

/// The key in a request to add one.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub enum KeyToAdd {
    /// The key in the daemon's config file.
    OfConfig,
    Given(HexKey),
}

impl TryFrom<String> for KeyToAdd {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text == KEY_FROM_CONFIG { Ok(Self::OfConfig) } else { HexKey::try_from(text).map(Self::Given) }
    }
}

/// A key as 64 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HexKey(pub ClusterKey);

impl TryFrom<String> for HexKey {
    type Error = String;

    fn try_from(mut text: String) -> Result<Self, String> {
        let key = blake3::Hash::from_hex(&text).map(|bytes| Self(ClusterKey(bytes.into())));

        // Note what an error has to say about the text, before it is wiped.
        let mark = if text.starts_with('\u{feff}') { "a byte order mark and " } else { "" };
        let found = text.trim_start_matches('\u{feff}').len();
        text.zeroize();

        key.map_err(|_| {
            format!("expected 64 hexadecimal digits (see `flip keygen`), found {mark}{found} characters")
        })
    }
}

impl From<HexKey> for String {
    fn from(key: HexKey) -> Self {
        to_hex(&key.0.0)
    }
}

/// The id of a key as two hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId(pub u8);

impl std::str::FromStr for KeyId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_two_digits = text.len() == 2 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u8::from_str_radix(text, 16) {
            Ok(id) if is_two_digits => Ok(Self(id)),
            _ => Err("expected a key ID of two hexadecimal digits (see `flip key list`)".to_owned()),
        }
    }
}

/// Formats bytes as lowercase hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Generates a random key.
pub fn random() -> anyhow::Result<HexKey> {
    let mut key = ClusterKey([0; 32]);
    flip_runtime::os::entropy(&mut key.0)?;
    Ok(HexKey(key))
}

/// Writes a key to a new file that only its owner may read.
pub fn write(file: &Path, key: &HexKey) -> anyhow::Result<()> {
    let line = Zeroizing::new(String::from(key.clone()) + "\n");
    new_file::write(file, &line, Readers::Owner)
}

/// Reads the key from a file, or from standard input for `-`.
pub fn read(file: &Path) -> anyhow::Result<HexKey> {
    // To a daemon, a byte order mark is a part of the key. So it must not be dropped here.
    let bytes = if file == Path::new("-") {
        text_file::read_bytes(io::stdin(), MAX_KEY_FILE_BYTES)
    } else {
        std::fs::File::open(file).and_then(|open| text_file::read_bytes(open, MAX_KEY_FILE_BYTES))
    };
    let cannot_read = || format!("cannot read the key in {}", file.display());
    let bytes = Zeroizing::new(bytes.with_context(cannot_read)?);

    let text = str::from_utf8(&bytes).with_context(cannot_read)?;
    let key = HexKey::try_from(text.trim().to_owned());
    key.map_err(|error| anyhow!("{}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_ids_are_digits_and_nothing_else() {
        let digits = "00ff1122334455667788990aabbccddeeffedcba98765432100123456789abcd";
        let key = HexKey::try_from(digits.to_owned()).unwrap();
        assert_eq!(String::from(key.clone()), digits);
        assert!(!format!("{key:?}").contains("ff11"));
        for wrong in ["", "00ff", &digits[1..], &digits.replace('f', "g"), &format!("{digits}00")] {
            assert!(HexKey::try_from((*wrong).to_owned()).unwrap_err().contains("64 hexadecimal"), "{wrong}");
        }
        assert_eq!("7f".parse(), Ok(KeyId(0x7f)));
        for wrong in ["", "7", "+7", "7g", "07f", "é"] {
            assert!(wrong.parse::<KeyId>().is_err(), "{wrong}");
        }
    }
}
