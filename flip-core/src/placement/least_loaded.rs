//! Chooses a server for an item that cannot be on a preferred server, for example after a failure.
//! `Rank` orders the servers. Remaining ties are decided by rendezvous hashing, so that every node
//! makes the same choice.
//!
//! Servers are given by their positions in the config, and a *load* is a number of items.

use crate::base::hash::mix_u64;
use crate::base::id::{ItemId, ShortId};
use crate::base::member_stage::MemberStage;
use crate::base::sorted_map::SortedMap;
use crate::config::Config;

/// Servers grouped by their load, so that an item finds its server without a search through all of
/// them.
pub(super) struct ServersByLoad {
    buckets: SortedMap<Rank, Vec<Candidate>>,
}

/// The server with the lowest rank gets the next item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Its handlers may all fail.
    is_on_probation: bool,
    load: usize,
    priority: u64,
    /// A rolling update may stop it next, and the item would move again.
    may_be_replaced: bool,
}

struct Candidate {
    server: usize,
    /// The hash of the server's id, which is its input to the rendezvous hash.
    short_id: ShortId,
}

impl ServersByLoad {
    /// Groups the servers `members`. `load` has an entry for each server of the config.
    pub(super) fn new(
        config: &Config,
        members: &[usize],
        load: &[usize],
        stage: impl Fn(usize) -> MemberStage,
    ) -> Self {
        let mut buckets: SortedMap<_, Vec<_>> = SortedMap::new();
        for index in members {
            let server = &config.servers[*index];
            let candidate = Candidate { server: *index, short_id: server.short };
            let stage = stage(*index);
            let rank = Rank {
                is_on_probation: stage == MemberStage::Probation,
                load: load[*index],
                priority: server.priority,
                may_be_replaced: !stage.is_successor(),
            };
            buckets.entry(rank).or_default().push(candidate);
        }
        Self { buckets }
    }

    /// Returns the eligible server with the fewest items, and counts this item for it.
    pub(super) fn assign_least_loaded(
        &mut self,
        id: ItemId,
        eligible: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut buckets = self.buckets.iter();
        let (rank, at) =
            buckets.find_map(|(key, servers)| Some((*key, rendezvous_winner(id, servers, &eligible)?)))?;

        let servers = self.buckets.get_mut(&rank)?;
        let winner = servers.swap_remove(at);
        let server = winner.server;
        if servers.is_empty() {
            self.buckets.remove(&rank);
        }
        self.buckets.entry(Rank { load: rank.load + 1, ..rank }).or_default().push(winner);
        Some(server)
    }
}

/// Returns the position in `servers` of the eligible one with the lowest weight for an item.
fn rendezvous_winner(id: ItemId, servers: &[Candidate], eligible: impl Fn(usize) -> bool) -> Option<usize> {
    let mut best: Option<(u64, usize)> = None;
    for (at, candidate) in servers.iter().enumerate() {
        // The weight costs far less than the predicate, so it comes first.
        let weight = rendezvous_weight(id, candidate.short_id);
        if best.is_none_or(|(lowest, _)| weight < lowest) && eligible(candidate.server) {
            best = Some((weight, at));
        }
    }
    best.map(|(_, at)| at)
}

/// Returns the rendezvous weight of a server for an item (Thaler and Ravishankar 1998). The lowest
/// one wins.
///
/// The id of an item is the hash of its name. It is the seed of a generator (SplitMix64), and the
/// number of the server picks one of the outputs. No two servers get the same.
const fn rendezvous_weight(ItemId(item): ItemId, ShortId(server): ShortId) -> u64 {
    mix_u64(item.wrapping_add((server as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15)))
}
