//! The protocol for servers that are not in the cluster, or no longer. Each TCP connection carries
//! one request and one response, in frames of their own format.
//!
//! ```text
//!  0  u8   0xE1                  join, version 1
//!  1  u8   key id                as in a packet
//!  2  u8   direction             0 request, 1 response
//!  3  u8   zero
//!  4  [4]  cluster tag           filters noise before any decryption
//!  8  [24] nonce                 random
//! 32  ...  ciphertext
//!  +16     Poly1305 tag          associated data = bytes 0..32
//! ```
//!
//! The keys are derived for this purpose and for each direction, so a frame can pass neither for a
//! packet nor for a frame of the other direction. A frame that opens proves that its sender has the
//! cluster's key. The echo of a challenge proves that it is not a replay.

use bincode::{Decode, Encode};

use super::message::CatalogExchange;
use super::ring::key_id;
use super::seal::{Cipher, HEADER_LEN, TAG_LEN, cluster_tag};
use crate::base::codec;
use crate::base::limits;
use crate::config::ClusterKey;

/// The first byte of a frame.
pub const JOIN_MAGIC: u8 = 0xE1;

/// Length of a frame that asks for the first page of the catalog, in bytes. Its content is the
/// attempt (16), the challenge (16) and `Page(None)` (2).
pub(crate) const FIRST_PAGE_REQUEST_LEN: usize = HEADER_LEN + 34 + TAG_LEN;

/// The direction of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinDirection {
    /// From the server that wants to join.
    Question,
    /// To that server.
    Answer,
}

/// A request of a server that wants to join.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JoinRequestFrame {
    /// A random number for one attempt, the same in all its requests.
    pub attempt: [u8; 16],
    /// The challenge from the last answer; zero if there was none.
    pub challenge: [u8; 16],
    /// The request.
    pub wish: JoinRequest,
}

/// The requests that such a server can make.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum JoinRequest {
    /// Become a server of the cluster.
    Enter {
        /// Id of the server.
        id: String,
        /// Its entry for `servers`, as JSON.
        entry: String,
    },
    /// Get one page of the catalog: the first page, or the one after this position. The catalog is
    /// sorted by hash bucket, then by key.
    Page(Option<(u16, Option<crate::catalog::CatalogKey>)>),
    /// Find out whether the cluster still has a server, asked by that server itself.
    Known {
        /// Id of the server.
        id: String,
        /// True if the server has just released items, which their new holders then announce again.
        let_go: bool,
    },
    /// Ask the program that runs the node. The text is opaque to the core.
    Ask(String),
}

/// An answer of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JoinResponseFrame {
    /// From the request.
    pub attempt: [u8; 16],
    /// The response.
    pub said: JoinResponse,
}

/// The responses to a request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum JoinResponse {
    /// Ask again with this challenge, to prove that the request is not a replay.
    Challenge([u8; 16]),
    /// The request is being processed. Ask again.
    Wait,
    /// The request was refused.
    Refused {
        /// The reason in one line for the operator.
        why: String,
        /// True if a later attempt may succeed.
        again: bool,
    },
    /// The server is in the cluster.
    Entered,
    /// A page of the catalog.
    Page(CatalogExchange),
    /// The config names no server with this id.
    Unknown {
        /// True if the answering server sees a quorum.
        quorum: bool,
    },
    /// The answer of the program to [`JoinRequest::Ask`].
    Answered(String),
}

/// Seals content in a frame. `random` must be fresh.
pub fn seal(
    key: &ClusterKey,
    cluster_id: &str,
    direction: JoinDirection,
    content: &impl Encode,
    random: [u8; 24],
) -> Vec<u8> {
    let mut frame = vec![JOIN_MAGIC, key_id(key), direction as u8, 0];
    frame.extend_from_slice(&cluster_tag(key, cluster_id));
    frame.extend_from_slice(&random);
    codec::encode(content, &mut frame);

    let (header, text) = frame.split_at_mut(HEADER_LEN);
    let tag = cipher(key, cluster_id, direction).seal(header, &random, text);
    frame.extend_from_slice(&tag);
    frame
}

/// Opens a frame, and returns its content and the key that sealed it. Returns none if the frame is
/// damaged, forged, or from another cluster.
pub fn open<'k, T: Decode<()>>(
    keys: impl IntoIterator<Item = &'k ClusterKey>,
    cluster_id: &str,
    direction: JoinDirection,
    frame: &[u8],
) -> Option<(&'k ClusterKey, T)> {
    if frame.len() > limits::MAX_FRAME_LEN {
        return None;
    }

    let (header, rest) = frame.split_at_checked(HEADER_LEN)?;
    let (text, tag) = rest.split_at_checked(rest.len().checked_sub(TAG_LEN)?)?;
    let key = keys
        .into_iter()
        .find(|key| header_matches(header, direction, key_id(key), cluster_tag(key, cluster_id)))?;

    let mut body = text.to_vec();
    let random = std::array::from_fn(|at| header[8 + at]);
    let tag = std::array::from_fn(|at| tag[at]);
    cipher(key, cluster_id, direction).open(header, &random, &mut body, tag).ok()?;
    Some((key, codec::decode(&body).ok()?))
}

/// Returns whether a header belongs to a frame with this direction, key id and cluster tag.
pub(super) fn header_matches(header: &[u8], direction: JoinDirection, key: u8, tag: [u8; 4]) -> bool {
    header[..4] == [JOIN_MAGIC, key, direction as u8, 0] && header[4..8] == tag
}

fn cipher(key: &ClusterKey, cluster_id: &str, direction: JoinDirection) -> Cipher {
    let context = match direction {
        JoinDirection::Question => "flip join question v1",
        JoinDirection::Answer => "flip join answer v1",
    };
    Cipher::new(context, key, cluster_id, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question() -> JoinRequestFrame {
        let wish = JoinRequest::Enter { id: "c".into(), entry: "{}".into() };
        JoinRequestFrame { attempt: [1; 16], challenge: [2; 16], wish }
    }

    #[test]
    fn a_frame_opens_only_with_its_key_cluster_and_direction() {
        let key = ClusterKey([7; 32]);
        let frame = seal(&key, "flip", JoinDirection::Question, &question(), [3; 24]);
        let other = ClusterKey([8; 32]);
        let opened: Option<(_, JoinRequestFrame)> =
            open([&other, &key], "flip", JoinDirection::Question, &frame);
        assert_eq!(opened.map(|(key, question)| (key.0, question)), Some(([7; 32], question())));
        assert!(open::<JoinRequestFrame>([&other], "flip", JoinDirection::Question, &frame).is_none());
        assert!(open::<JoinRequestFrame>([&key], "flop", JoinDirection::Question, &frame).is_none());
        assert!(open::<JoinRequestFrame>([&key], "flip", JoinDirection::Answer, &frame).is_none());
        let mut turned = frame.clone();
        turned[2] = JoinDirection::Answer as u8;
        assert!(
            open::<JoinRequestFrame>([&key], "flip", JoinDirection::Answer, &turned).is_none(),
            "a question is no answer"
        );
        for at in 0..frame.len() {
            let mut forged = frame.clone();
            forged[at] ^= 1;
            assert!(
                open::<JoinRequestFrame>([&key], "flip", JoinDirection::Question, &forged).is_none(),
                "byte {at}"
            );
            assert!(
                open::<JoinRequestFrame>([&key], "flip", JoinDirection::Question, &frame[..at]).is_none(),
                "{at} bytes"
            );
        }
    }

    /// The released format of a frame: it must open, and be reproduced byte for byte, as long as
    /// version 1 is in use.
    #[test]
    fn the_first_version_stays_as_it_is() {
        let frame = seal(&ClusterKey([7; 32]), "flip", JoinDirection::Question, &question(), [3; 24]);
        let hex: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "e1eb0000646d462d030303030303030303030303030303030303030303030303e876e635801f6eaa26c3b372a548a595\
             434a125e30c18f627d6fe8126dce2aca5d208c641306ce1190dbd60016eda5a7df68fd6b23a7"
        );
    }
}
