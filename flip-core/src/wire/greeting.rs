//! The greeting by which a member learns who runs at an address that is not one of its peers.
//! `node::discovery` uses it to find a second cluster with the same name and key.
//!
//! A greeting travels by TCP, in the encrypted frames of [`super::join`]. It begins with a prefix
//! that is invalid in a join request and in a join response.
//!
//! A greeting may be a replay, so its receiver does no more than reply and greet the sender in
//! return. A node acts only on a reply that repeats the nonce of its own greeting.
//!
//! The two sides compare their voter sets to find out whether they are in the same cluster.

use std::net::SocketAddr;

use bincode::{Decode, Encode};

use super::join::{self, JoinDirection};
use crate::base::voter_set::{DiskId, SetId, VoterSet};
use crate::config::ClusterKey;

/// Marks a frame as a greeting or its reply. A join request has its kind after 32 bytes of ids, so
/// the 33rd byte makes this an invalid kind.
const FRAME_PREFIX: [u8; 33] = [0xB2; 33];

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Greeting {
    pub(crate) nonce: u64,
    /// The sender's server id.
    pub(crate) id: String,
    /// Where the sender listens.
    pub(crate) addr: SocketAddr,
    /// The sender's voter set, if it has one.
    pub(crate) set: Option<SetId>,
    /// True if the sender hears a majority of that set.
    pub(crate) has_majority: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct GreetingReply {
    pub(crate) nonce: u64,
    /// None from a server that still waits to get into a cluster.
    pub(crate) member: Option<MemberSummary>,
}

/// A member's own account of itself and its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct MemberSummary {
    /// The random number that the member drew when it last started without stored state.
    pub(crate) disk: DiskId,
    pub(crate) set: Option<VoterSet>,
    /// True if it hears a majority of that set, and can admit a server.
    pub(crate) has_majority: bool,
    /// True if its config names the sender of the greeting.
    pub(crate) knows_sender: bool,
    /// The highest Lamport stamp in its catalog, which tells whose catalog is newer.
    pub(crate) catalog_count: u64,
    /// True if it has lost its quorum and takes the missing voters for gone, so that it agrees to
    /// bootstrap the cluster anew without them (`node::discovery::gate`).
    pub(crate) agrees_to_recover: bool,
}

impl Greeting {
    pub(crate) fn seal(&self, key: &ClusterKey, cluster_id: &str, random: [u8; 24]) -> Vec<u8> {
        join::seal(key, cluster_id, JoinDirection::Question, &(FRAME_PREFIX, self), random)
    }

    /// Returns the greeting in a frame, and the key for its reply.
    pub(crate) fn open<'k>(
        keys: impl IntoIterator<Item = &'k ClusterKey>,
        cluster_id: &str,
        frame: &[u8],
    ) -> Option<(&'k ClusterKey, Self)> {
        let (key, content) = join::open(keys, cluster_id, JoinDirection::Question, frame)?;
        let (FRAME_PREFIX, greeting) = content else { return None };
        Some((key, greeting))
    }
}

impl GreetingReply {
    pub(crate) fn seal(&self, key: &ClusterKey, cluster_id: &str, random: [u8; 24]) -> Vec<u8> {
        join::seal(key, cluster_id, JoinDirection::Answer, &(FRAME_PREFIX, self), random)
    }

    pub(crate) fn open<'k>(
        keys: impl IntoIterator<Item = &'k ClusterKey>,
        cluster_id: &str,
        frame: &[u8],
    ) -> Option<Self> {
        let (_, content) = join::open::<([u8; 33], Self)>(keys, cluster_id, JoinDirection::Answer, frame)?;
        let (FRAME_PREFIX, reply) = content else { return None };

        let set = reply.member.as_ref().and_then(|member| member.set.as_ref());
        set.is_none_or(VoterSet::is_valid).then_some(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::join::JoinRequestFrame;

    const KEY: ClusterKey = ClusterKey([7; 32]);

    #[test]
    fn a_greeting_opens_only_with_the_key_and_is_no_join_request() {
        let addr = SocketAddr::from(([10, 0, 0, 1], 2200));
        let greeting = Greeting { nonce: 1, id: "a".into(), addr, set: None, has_majority: false };
        let frame = greeting.seal(&KEY, "flip", [3; 24]);

        assert_eq!(Greeting::open([&KEY], "flip", &frame).map(|(_, opened)| opened), Some(greeting));
        assert!(Greeting::open([&ClusterKey([8; 32])], "flip", &frame).is_none());
        assert!(Greeting::open([&KEY], "flop", &frame).is_none());
        assert!(GreetingReply::open([&KEY], "flip", &frame).is_none());
        assert!(join::open::<JoinRequestFrame>([&KEY], "flip", JoinDirection::Question, &frame).is_none());
    }
}
