//! A digest of everything that happened: cheap, and not for secrets. Equal runs have equal digests.

use std::fmt::{self, Debug, Write};
use std::hash::Hasher;

/// Folds words of eight bytes by a multiplication, and a shift that moves the high bits down, so
/// that no flip of neighbouring bits undoes another.
#[derive(Clone, Debug, Default)]
pub(crate) struct TraceDigest(u64);

impl TraceDigest {
    pub(crate) fn word(&mut self, word: u64) {
        let mixed = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 29);
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        let mut chunks = bytes.chunks_exact(8);
        for chunk in &mut chunks {
            self.word(u64::from_le_bytes(chunk.try_into().unwrap_or_default()));
        }
        let mut last = [0; 8];
        for (to, from) in last.iter_mut().zip(chunks.remainder()) {
            *to = *from;
        }
        self.word(u64::from_le_bytes(last));
        self.word(bytes.len() as u64);
    }

    /// Folds the `Debug` text of a value, without building it.
    pub(crate) fn debug(&mut self, value: &impl Debug) {
        // Folding cannot fail.
        let _ = write!(self, "{value:?}");
    }

    pub(crate) const fn digest(&self) -> u64 {
        self.0
    }
}

/// Much cheaper than [`TraceDigest::debug`] for values that can be hashed.
impl Hasher for TraceDigest {
    fn write(&mut self, bytes: &[u8]) {
        self.bytes(bytes);
    }

    fn write_u8(&mut self, word: u8) {
        self.word(word.into());
    }

    fn write_u32(&mut self, word: u32) {
        self.word(word.into());
    }

    fn write_u64(&mut self, word: u64) {
        self.word(word);
    }

    fn write_usize(&mut self, word: usize) {
        self.word(word as u64);
    }

    fn finish(&self) -> u64 {
        self.digest()
    }
}

impl Write for TraceDigest {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.bytes(text.as_bytes());
        Ok(())
    }
}
