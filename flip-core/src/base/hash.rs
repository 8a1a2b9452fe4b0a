//! Helpers for BLAKE3 hashes that all servers must compute alike: the ids of servers and items, and
//! a pseudo-random order of names.

use std::sync::OnceLock;

use blake3::hazmat::{ContextKey, HasherExt as _, hash_derive_key_context};

/// A context string of BLAKE3's key derivation, for hashes that are taken of every item. To hash
/// the string each time would double their cost.
pub(crate) struct HashContext {
    name: &'static str,
    key: OnceLock<ContextKey>,
}

impl HashContext {
    pub(crate) const fn new(name: &'static str) -> Self {
        Self { name, key: OnceLock::new() }
    }

    /// Returns the same as [`blake3::Hasher::new_derive_key`].
    pub(crate) fn hasher(&self) -> blake3::Hasher {
        blake3::Hasher::new_from_context_key(self.key.get_or_init(|| hash_derive_key_context(self.name)))
    }
}

/// Returns the first eight bytes of a hash.
pub(crate) fn finalize_u64(hasher: &blake3::Hasher) -> u64 {
    let hash = hasher.finalize();
    u64::from_be_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

/// Scrambles a number, as the generator SplitMix64 does with its state (Steele, Lea and Flood
/// 2014). Different numbers give different results.
pub(crate) const fn mix_u64(state: u64) -> u64 {
    let state = (state ^ state >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let state = (state ^ state >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    state ^ state >> 31
}

/// Returns a sort key that puts names in a pseudo-random order, the same on all servers. It is used
/// to choose voters: servers with neighbouring names often share a machine, so the first few in
/// alphabetical order might fail together.
pub(crate) fn shuffle_key(name: &str) -> u64 {
    finalize_u64(blake3::Hasher::new().update(name.as_bytes()))
}
