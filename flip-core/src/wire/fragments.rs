//! Pieces of messages that are too long for one datagram.

use bincode::{Decode, Encode};

/// One piece of a long message.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Fragment {
    /// Number of the message, unique within the sender's process.
    pub id: u32,
    /// The id of the question that the message answers; zero if it is a question.
    pub answers: u32,
    /// Length of the whole message in bytes.
    pub len: u32,
    /// Position of this piece in the message, in bytes.
    pub at: u32,
    /// The content of this piece.
    pub data: Vec<u8>,
}

/// Asks for more of a long message, after its first piece has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FragmentRequest {
    /// From [`Fragment::id`].
    pub id: u32,
    /// Start of the requested part. Everything before it has arrived.
    pub from: u32,
    /// End of the requested part, exclusive. The part is empty if the whole message has arrived.
    pub to: u32,
}
