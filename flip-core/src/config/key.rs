//! Reads the cluster's key from `key` or `key_file`. 64 hexadecimal digits are used directly. Any
//! other text is a passphrase, from which Argon2 derives the key.
//!
//! The loader works in two steps. `select_secret` finds the secret and reports its problems. The
//! slow `derive` runs later, and only if no error has been found until then.

use argon2::{Algorithm, Argon2, Error, Params, Version};

use super::parsed::ParsedConfig;
use super::problem::Problems;
use super::source::{LocatedValue, SourceLocation};
use super::{ClusterKey, Config, bounds};

/// The cluster's secret as the config has it. A passphrase is not hashed yet.
pub(super) enum ClusterSecret<'a> {
    Key(ClusterKey),
    Passphrase(&'a [u8]),
    None,
}

/// Selects the secret from `key` or `key_file`. The parameter `key_file` is that file's content.
pub(super) fn select_secret<'a>(
    parsed: &'a ParsedConfig,
    key_file: Option<&'a [u8]>,
    problems: &mut Problems,
) -> ClusterSecret<'a> {
    match &parsed.local.key_file {
        None => read_inline_key(parsed, problems),
        Some(path) if parsed.has_inline_key => {
            let message = "`key` and `key_file` are mutually exclusive";
            problems.error(&path.at, message, "remove `key` to keep the secret out of the config file");
            ClusterSecret::None
        }
        Some(path) => read_key_file(path, key_file, problems),
    }
}

/// Reads the value of `key`, and warns if there is none.
fn read_inline_key<'a>(parsed: &'a ParsedConfig, problems: &mut Problems) -> ClusterSecret<'a> {
    let at = match &parsed.local.key {
        Some(key) if !key.value.expose().is_empty() => {
            return parse_key_or_passphrase(key.value.expose().as_bytes(), &key.at, problems);
        }
        Some(empty) => &empty.at,
        // An invalid `key` has been reported already.
        None if parsed.has_inline_key => return ClusterSecret::None,
        None => &parsed.at,
    };

    let message = "no key: everyone on the network can forge cluster messages";
    let help = "generate a key with `flip keygen` and set it in `key` or `key_file` on all servers; without one, \
        a new cluster starts only on loopback";
    problems.warning(at, message, help);
    ClusterSecret::None
}

fn read_key_file<'a>(
    path: &LocatedValue<String>,
    content: Option<&'a [u8]>,
    problems: &mut Problems,
) -> ClusterSecret<'a> {
    let Some(content) = content.map(<[u8]>::trim_ascii) else {
        let message = format!("cannot read the key file {path}");
        problems.error(&path.at, message, "the file must exist and be readable by the user that runs flip");
        return ClusterSecret::None;
    };

    if content.is_empty() || content.len() > bounds::PASSPHRASE {
        let bytes = content.len();
        let message = format!("the key file {path} contains {bytes} bytes, expected 64 hexadecimal digits");
        problems.error(&path.at, message, "generate a key with `flip keygen` and save it in this file");
        return ClusterSecret::None;
    }
    parse_key_or_passphrase(content, &path.at, problems)
}

fn parse_key_or_passphrase<'a>(
    text: &'a [u8],
    at: &SourceLocation,
    problems: &mut Problems,
) -> ClusterSecret<'a> {
    if let Some(key) = from_hex(text) {
        return ClusterSecret::Key(key);
    }

    // A byte order mark stays a part of the passphrase, because stripping it would change the key
    // of a running cluster.
    let has_bom = text.starts_with("\u{feff}".as_bytes());
    let found = if has_bom {
        "this key begins with an invisible byte order mark (U+FEFF)"
    } else if text.len() == 64 {
        "this key contains non-hexadecimal characters"
    } else {
        "this key does not consist of 64 hexadecimal digits"
    };
    let message = format!(
        "{found}, so it is treated as a passphrase; one captured packet is enough to brute-force a \
         passphrase offline"
    );
    let help = if has_bom {
        "removing the mark changes the key: in a running cluster, replace the key with `flip key`"
    } else {
        "generate a key with `flip keygen` and use it on all servers"
    };
    problems.warning(at, message, help);
    ClusterSecret::Passphrase(text)
}

fn from_hex(text: &[u8]) -> Option<ClusterKey> {
    // Nothing is hashed here. This is only a parser for exactly 64 hexadecimal digits.
    blake3::Hash::from_hex(text).ok().map(|bytes| ClusterKey(bytes.into()))
}

/// Returns the key of a cluster whose config has none. Everybody can derive it.
pub(crate) fn default_key(cluster_id: &str) -> ClusterKey {
    ClusterKey(blake3::derive_key("flip empty key v1", cluster_id.as_bytes()))
}

impl Config {
    /// Returns whether it has a key that not everybody can derive.
    #[doc(hidden)]
    #[must_use]
    pub fn has_secret_key(&self) -> bool {
        self.key != default_key(&self.cluster_id)
    }

    /// Returns why this server must not begin a cluster with its key.
    #[doc(hidden)]
    #[must_use]
    pub fn missing_key_fault(&self) -> Option<String> {
        let is_on_loopback = self.my().ips().all(|ip| ip.is_loopback());
        (!self.has_secret_key() && !is_on_loopback).then(|| {
            "the config has no key, so any host could join the cluster and change it; run `flip keygen --out \
             /etc/flip/key`, copy that file to all servers, and add \"key_file\": \"/etc/flip/key\""
                .to_owned()
        })
    }
}

/// Derives the key. For a passphrase this takes about 20 ms and 19 MiB.
///
/// # Errors
/// If the memory cannot be allocated.
pub(super) fn derive(secret: ClusterSecret, cluster_id: &str) -> Result<ClusterKey, Error> {
    Ok(match secret {
        ClusterSecret::Key(key) => key,
        ClusterSecret::Passphrase(passphrase) => {
            let salt = blake3::derive_key("flip passphrase salt v1", cluster_id.as_bytes());
            let mut key = ClusterKey([0; 32]);
            // 19 MiB, two passes, one lane, and 32 bytes of output. These numbers are explicit,
            // because a new default of the library would give upgraded servers another key, and
            // split the cluster.
            let params = Params::new(19 * 1024, 2, 1, Some(32))?;
            let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
            argon2.hash_password_into(passphrase, &salt, &mut key.0)?;
            key
        }
        ClusterSecret::None => default_key(cluster_id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hexadecimal_digits_are_the_bytes() {
        let text = "00ff1122334455667788990aabbccddeeffedcba98765432100123456789abCD";
        let key = from_hex(text.as_bytes()).expect("64 digits");
        assert_eq!(&key.0[..4], [0x00, 0xff, 0x11, 0x22]);
        assert_eq!(&key.0[30..], [0xab, 0xcd]);
        assert!(from_hex(&text.as_bytes()[1..]).is_none());
        assert!(from_hex(text.replace('f', "g").as_bytes()).is_none());
    }

    #[test]
    fn a_passphrase_is_salted_with_the_cluster_id() {
        let key = |phrase: &[u8], id| derive(ClusterSecret::Passphrase(phrase), id).expect("19 MiB").0;
        assert_eq!(key(b"secret", "flip"), key(b"secret", "flip"));
        assert_ne!(key(b"secret", "flip"), key(b"secret", "other"));
        assert_ne!(key(b"secret", "flip"), key(b"Secret", "flip"));
        let none = |id| derive(ClusterSecret::None, id).expect("no memory needed").0;
        assert_ne!(none("flip"), none("other"));
    }
}
