//! Short forms of hashes.

/// Returns the first eight bytes of a hash.
pub(crate) fn finalize_u64(hasher: &blake3::Hasher) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    u64::from_be_bytes(bytes)
}
