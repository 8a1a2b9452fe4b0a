//! Short forms of hashes.

/// Returns the first eight bytes of a hash.
pub(crate) fn finalize_u64(hasher: &blake3::Hasher) -> u64 {
    let hash = hasher.finalize();
    u64::from_be_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}
