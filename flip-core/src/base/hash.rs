//! Short forms of hashes.

/// Returns the first eight bytes of a hash.
pub(crate) fn finalize_u64(hasher: &blake3::Hasher) -> u64 {
    let hash = hasher.finalize();
    u64::from_be_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

/// Returns a key by which all servers sort names alike, but not alphabetically. Neighbouring names and
/// addresses often share a machine.
pub(crate) fn shuffle_key(name: &str) -> u64 {
    finalize_u64(blake3::Hasher::new().update(name.as_bytes()))
}
