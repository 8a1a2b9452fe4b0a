//! A keyed checksum that takes the place of the cipher. Sealing and opening would need most of the
//! time of a simulation. Like the cipher, the checksum refuses a damaged datagram. It does not
//! withstand somebody who sets out to break it, but no simulated attacker does.
//!
//! Only the feature `sweeps` and the unit tests compile it, and only a simulation or a network of
//! test nodes selects it. One seed in forty keeps the real cipher, and so do the tests of the wire.

use std::cell::Cell;

use chacha20poly1305::aead::inout::InOutBuf;
use chacha20poly1305::aead::{AeadInOut, Error, KeyInit};
use chacha20poly1305::{Key, Tag, XChaCha20Poly1305, XNonce};

use super::planted;
use super::trace::TraceDigest;

thread_local! {
    static CHEAP: Cell<bool> = const { Cell::new(false) };
}

/// Selects the seal for sealers and openers that this thread makes later.
pub(crate) fn choose(cheap: bool) {
    CHEAP.set(cheap);
}

/// Takes the place of the cipher in `wire::seal`.
pub(crate) enum SimCipher {
    Real(Box<XChaCha20Poly1305>),
    Cheap(u64),
}

impl SimCipher {
    pub(crate) fn new(key: &Key) -> Self {
        if CHEAP.get() {
            let mut trace = TraceDigest::default();
            trace.bytes(key);
            Self::Cheap(trace.digest())
        } else {
            Self::Real(Box::new(XChaCha20Poly1305::new(key)))
        }
    }

    pub(crate) fn encrypt_inout_detached(
        &self,
        nonce: &XNonce,
        header: &[u8],
        text: InOutBuf<'_, '_, u8>,
    ) -> Result<Tag, Error> {
        match self {
            Self::Real(cipher) => cipher.encrypt_inout_detached(nonce, header, text),
            Self::Cheap(key) => Ok(checksum(*key, header, text.get_in())),
        }
    }

    pub(crate) fn decrypt_inout_detached(
        &self,
        nonce: &XNonce,
        header: &[u8],
        text: InOutBuf<'_, '_, u8>,
        tag: &Tag,
    ) -> Result<(), Error> {
        match self {
            Self::Real(cipher) => cipher.decrypt_inout_detached(nonce, header, text, tag),
            Self::Cheap(_) if planted!(SealUnchecked) => Ok(()),
            Self::Cheap(key) if checksum(*key, header, text.get_in()) == *tag => Ok(()),
            Self::Cheap(_) => Err(Error),
        }
    }
}

/// Returns the authentication tag of a header, if the cheap seal is selected.
pub(crate) fn mark(key: &[u8; 32], header: &[u8]) -> Option<[u8; 4]> {
    CHEAP.get().then(|| {
        let mut trace = TraceDigest::default();
        trace.bytes(&key[..8]);
        trace.bytes(header);
        let [a, b, c, d, ..] = trace.digest().to_le_bytes();
        [a, b, c, d]
    })
}

fn checksum(key: u64, header: &[u8], text: &[u8]) -> Tag {
    let mut trace = TraceDigest::default();
    trace.word(key);
    trace.bytes(header);
    trace.bytes(text);
    let first = trace.digest();
    trace.word(key);
    let mut tag = [0; 16];
    tag[..8].copy_from_slice(&first.to_le_bytes());
    tag[8..].copy_from_slice(&trace.digest().to_le_bytes());
    tag.into()
}
