//! Encodes and decodes messages. Only this module calls bincode (2.0.1: finished, unmaintained,
//! pinned). All input is already authenticated and limited in size. Trailing bytes are an error.
//!
//! The submodule `swim` has the codec for the messages of the membership protocol.

mod swim;

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bincode::{Decode, Encode};

pub(crate) use self::swim::is_swim_ack;
pub use self::swim::{SwimCodec, VerdictGate, swim_source};
use super::limits;

/// The input is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodeError;

impl std::fmt::Display for DecodeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("malformed message")
    }
}

impl std::error::Error for DecodeError {}

/// The error for a file that this code cannot have written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptFile;

impl std::fmt::Display for CorruptFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the file is corrupt or was written by a newer release")
    }
}

impl std::error::Error for CorruptFile {}

const BINCODE_CONFIG: Configuration<LittleEndian, Varint, Limit<{ limits::MAX_FRAME_LEN }>> =
    bincode::config::standard().with_limit::<{ limits::MAX_FRAME_LEN }>();

/// Appends the encoding of `value`.
pub fn encode(value: &impl Encode, out: &mut Vec<u8>) {
    bincode::encode_into_std_write(value, out, BINCODE_CONFIG).expect("encoding into a Vec must not fail");
}

/// Decodes a value that fills `bytes` exactly.
///
/// # Errors
/// If the bytes are malformed, or if there are trailing bytes.
pub fn decode<T: Decode<()>>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (value, used) = bincode::decode_from_slice(bytes, BINCODE_CONFIG).map_err(|_| DecodeError)?;
    if used == bytes.len() { Ok(value) } else { Err(DecodeError) }
}
