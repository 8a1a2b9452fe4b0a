//! Fragments of messages that are too long for one datagram. The sender sends the first
//! [`Fragment`], and the receiver asks for the rest with [`FragmentRequest`]s.

use bincode::{Decode, Encode};

/// One fragment of a long message.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Fragment {
    /// A random number for the message, never zero.
    pub id: u32,
    /// The id of the request that the message answers; zero if it is a request.
    pub answers: u32,
    /// Length of the whole message in bytes.
    pub len: u32,
    /// Position of this fragment in the message, in bytes.
    pub at: u32,
    /// The content of this fragment.
    pub data: Vec<u8>,
}

/// Asks for more of a long message, after its first fragment has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FragmentRequest {
    /// From [`Fragment::id`].
    pub id: u32,
    /// Start of the requested part. Everything before it has arrived.
    pub from: u32,
    /// End of the requested part, exclusive. The part is empty if the whole message has arrived.
    pub to: u32,
}
