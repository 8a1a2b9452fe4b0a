//! Tracks whether this node lacks the newest facts of a live server. Each ping and pong carries the
//! sequence number of its sender's facts.
//!
//! This matters because an item that no server seems to hold may be on a server whose facts are
//! missing. Facts that have been missing only for a moment are taken to be on their way. They are
//! *stale* if they stay missing, or if this node has none from the server's present generation.
//! This node then takes no item that the server may hold. `fetching` requests the missing facts.

use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;

/// By server, the newest facts that it advertised and that this node does not have.
#[derive(Debug, Default)]
pub(crate) struct MissingFacts(pub(crate) SortedMap<usize, MissingFactsVersion>);

/// Facts that a server has advertised and that are missing here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MissingFactsVersion {
    generation: u64,
    seq: u32,
    /// Since when nothing newer has arrived from that generation, although something was missing.
    since: Time,
}

impl MissingFacts {
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        to.map_of_servers(&mut self.0);
    }

    /// Records that a server has advertised its newest facts, and that they are missing here.
    fn note_advertised(&mut self, server: usize, generation: u64, seq: u32, now: Time) {
        let missing = self.0.entry(server).or_insert(MissingFactsVersion { generation, seq, since: now });
        if generation > missing.generation {
            *missing = MissingFactsVersion { generation, seq, since: now };
        } else if generation == missing.generation {
            missing.seq = missing.seq.max(seq);
        }
    }

    /// Records that facts of a server have arrived. They may be older than the newest ones.
    fn note_received(&mut self, server: usize, generation: u64, seq: u32, now: Time) {
        let Some(missing) = self.0.get_mut(&server) else { return };
        missing.since = now;
        if (generation, seq) >= (missing.generation, missing.seq) {
            self.0.remove(&server);
        }
    }
}

impl Gossip {
    /// Handles the sequence number of a server's newest facts. Returns true if they are missing
    /// here.
    pub(crate) fn note_facts_version(&mut self, server: usize, generation: u64, seq: u32, now: Time) -> bool {
        // The sequence number 0 means that the server has published nothing yet.
        let is_missing = seq > 0 && self.facts.is_newer(server, generation, seq);
        if is_missing {
            self.missing.note_advertised(server, generation, seq, now);
        }
        is_missing
    }

    /// Records that newer facts of a server have arrived and are stored.
    pub(crate) fn note_facts_received(&mut self, server: usize, now: Time) {
        let stored = self.facts.of(server);
        self.missing.note_received(server, stored.generation, stored.seq, now);
    }

    /// Returns for how long facts of a server have been missing without any arriving; none if none
    /// are missing.
    pub(crate) fn facts_missing_for(&self, server: usize, now: Time) -> Option<std::time::Duration> {
        self.missing.0.get(&server).map(|missing| now.since(missing.since))
    }

    /// Returns whether a live server may hold items that this node does not know of.
    pub(crate) fn has_stale_facts(&self, cx: &Ctx, members: &Membership, server: usize, now: Time) -> bool {
        let Some(missing) = self.missing.0.get(&server) else { return false };
        let generation = members.view.get(server).generation;
        let timeout = limits::STALE_FACTS_TIMEOUT.max(cx.config.timing.digest_interval);
        let is_overdue =
            self.facts.of(server).generation != generation || now.since(missing.since) >= timeout;
        members.is_up_and_responsive(server) && missing.generation == generation && is_overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_are_missing_until_they_or_newer_ones_arrive() {
        let at = Time::from_millis;
        let mut missing = MissingFacts::default();
        missing.note_advertised(1, 7, 3, at(100));
        missing.note_advertised(1, 7, 5, at(200));
        missing.note_advertised(1, 7, 4, at(300));
        assert_eq!(
            missing.0[&1],
            MissingFactsVersion { generation: 7, seq: 5, since: at(100) },
            "since the first"
        );
        missing.note_received(1, 7, 4, at(400));
        assert_eq!(
            missing.0[&1],
            MissingFactsVersion { generation: 7, seq: 5, since: at(400) },
            "something came"
        );
        missing.note_advertised(1, 8, 1, at(500));
        assert_eq!(
            missing.0[&1],
            MissingFactsVersion { generation: 8, seq: 1, since: at(500) },
            "another generation"
        );
        missing.note_received(1, 7, 9, at(600));
        assert!(missing.0.contains_key(&1));
        missing.note_received(1, 8, 2, at(700));
        assert!(missing.0.is_empty());
    }
}
