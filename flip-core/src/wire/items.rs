//! The messages about items.

use bincode::{Decode, Encode};

use super::message::ItemFact;
use crate::base::codec;

/// The kind of an [`ItemMessage`] on the wire.
pub(crate) const ITEM_MESSAGE_KIND: u8 = 40;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum ItemMessage {
    Delta(FactsDelta),
    /// The sender claims these items, which are assigned to it, and asks their holder to release
    /// them.
    HandoverRequest(Vec<u64>),
    /// The sender's last item is down, and it releases all claims of this session up to this
    /// counter.
    ReleaseAll {
        session: u64,
        counter: u32,
    },
    /// Asks whether a resource of this service runs on the receiver's host, outside of flip.
    ProbeQuestion(u64),
    /// The answer. A server that has such a copy also sends it unasked.
    ProbeAnswer(ProbeAnswer),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ProbeAnswer {
    pub(crate) item: u64,
    /// The hash of the item's definition on the sender.
    pub(crate) definition: Option<u64>,
    pub(crate) copy: Option<FoundCopy>,
}

/// A resource that runs outside of flip. Of several, this is the one that matters most.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct FoundCopy {
    pub(crate) resource: String,
    /// True if it ran before flip knew of it, so that flip must not start it elsewhere.
    pub(crate) is_new: bool,
    /// True if it is a fault even beside a holder.
    pub(crate) is_exclusive: bool,
}

/// The changes of a member's facts from sequence number `seq - 1` to `seq`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct FactsDelta {
    pub(crate) generation: u64,
    pub(crate) seq: u32,
    /// True if the member is leaving.
    pub(crate) departing: bool,
    /// The items whose state has changed. A delta is sent only if the member's fitness for its
    /// items is unchanged, so the fitness is left out.
    pub(crate) changes: Vec<ItemFact>,
}

impl ItemMessage {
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
        let changes = vec![ItemFact { item: 7, state: 1, age_ms: 20 }];
        let delta = ItemMessage::Delta(FactsDelta { generation: 3, seq: 9, departing: true, changes });
        let request = ItemMessage::HandoverRequest(vec![7, 8]);
        let release = ItemMessage::ReleaseAll { session: 7, counter: 8 };
        let copy = Some(FoundCopy { resource: "x".to_owned(), is_new: true, is_exclusive: false });
        let answer = ItemMessage::ProbeAnswer(ProbeAnswer { item: 7, definition: Some(8), copy });

        for (message, bytes) in [
            (delta, &[0, 3, 9, 1, 1, 7, 1, 20][..]),
            (request, &[1, 2, 7, 8]),
            (release, &[2, 7, 8]),
            (ItemMessage::ProbeQuestion(7), &[3, 7]),
            (answer, &[4, 7, 1, 8, 1, 1, b'x', 1, 0]),
        ] {
            assert_eq!(message.encode(), bytes);
            assert_eq!(ItemMessage::decode(bytes), Some(message));
            assert_eq!(ItemMessage::decode(&bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(ItemMessage::decode(&[5, 0]), None, "a later release has added it");
    }
}
