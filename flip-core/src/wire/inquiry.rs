//! The messages by which a server asks the others about a change of the config: before the change,
//! whether they could hold its items, and after it, whether they do. `node::replica::inquiry` sends
//! and handles them. Releases before feature version 7 skip them.

use bincode::{Decode, Encode};

use crate::base::codec;
use crate::catalog::{CatalogEntry, CatalogKey, LamportStamp};

/// The kind of an [`InquiryMessage`] in a datagram.
pub(crate) const INQUIRY_KIND: u8 = 41;
/// The kind of an [`InquiryMessage`] that is too long for a datagram.
pub(crate) const LONG_INQUIRY_KIND: u8 = 42;

/// A question, or its answer under the same id.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum InquiryMessage {
    Question(u64, Question),
    Answer(u64, Answer),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Question {
    /// The ids of the items.
    pub(crate) items: Vec<u64>,
    pub(crate) topic: Topic,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Topic {
    /// Could the receiver hold the items after this change?
    Precheck(ProposedChange),
    /// Does the receiver run this change, and hold the items?
    Verification(StoredChange),
}

/// A change that no server has stored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ProposedChange {
    /// The version and the text of a file that replaces the cluster's.
    pub(crate) file: Option<(u64, String)>,
    pub(crate) entries: Vec<CatalogEntry>,
}

/// The marks by which a server knows that its catalog has a change.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct StoredChange {
    pub(crate) file_version: u64,
    /// The entry that was changed last.
    pub(crate) last_entry: Option<(CatalogKey, LamportStamp)>,
}

/// An answer says nothing about an item that it does not name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Answer {
    /// The items for which the answer is yes.
    pub(crate) confirmed: Vec<u64>,
    pub(crate) problems: Vec<Problem>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Problem {
    pub(crate) reason: String,
    /// False if the items may come up nevertheless.
    pub(crate) is_fatal: bool,
    pub(crate) items: Vec<u64>,
}

impl InquiryMessage {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut content = Vec::new();
        codec::encode(self, &mut content);
        content
    }

    /// Returns none for anything that is malformed, or that a later release has added.
    pub(crate) fn decode(content: &[u8]) -> Option<Self> {
        codec::decode(content).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other releases read these bytes, so they never change.
    #[test]
    fn messages_keep_their_encoding() {
        let question = |topic| InquiryMessage::Question(9, Question { items: vec![7], topic });
        let proposed = ProposedChange { file: Some((2, "{}".into())), entries: Vec::new() };
        let stored = StoredChange { file_version: 2, last_entry: None };
        let problem = Problem { reason: "no".into(), is_fatal: true, items: vec![8] };
        let answer = InquiryMessage::Answer(9, Answer { confirmed: vec![7], problems: vec![problem] });

        for (message, bytes) in [
            (question(Topic::Precheck(proposed)), &[0, 9, 1, 7, 0, 1, 2, 2, b'{', b'}', 0][..]),
            (question(Topic::Verification(stored)), &[0, 9, 1, 7, 1, 2, 0]),
            (answer, &[1, 9, 1, 7, 1, 2, b'n', b'o', 1, 1, 8]),
        ] {
            assert_eq!(message.encode(), bytes);
            assert_eq!(InquiryMessage::decode(bytes), Some(message));
            assert_eq!(InquiryMessage::decode(&bytes[..bytes.len() - 1]), None);
        }
    }
}
