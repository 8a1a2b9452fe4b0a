//! Remembers who voted under earlier configs. A verdict stays valid when the voters change. It
//! names its voters by their `voters_hash`, so `is_valid_verdict` looks here for the voters to
//! count its ballots against.

use std::collections::{BTreeSet, VecDeque};

use crate::base::id::ShortId;
use crate::base::limits;
use crate::config::Config;
use crate::config::index_map::IndexMap;

/// The servers that vote, and how many of them are a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VerdictQuorum {
    pub(crate) voters: BTreeSet<ShortId>,
    pub(crate) quorum: usize,
}

impl VerdictQuorum {
    pub(crate) fn of(config: &Config) -> Self {
        let voters = config.voters.iter().map(|voter| config.servers[*voter].short).collect();
        Self { voters, quorum: config.quorum }
    }
}

/// The voter sets of this process's earlier configs, oldest first, each with its `voters_hash`.
#[derive(Debug, Default)]
pub(crate) struct FormerVoterSets(VecDeque<(u32, VerdictQuorum)>);

impl FormerVoterSets {
    /// Returns the former voter set with this `voters_hash`.
    pub(crate) fn get(&self, hash: u32) -> Option<&VerdictQuorum> {
        self.0.iter().find(|(known, _)| *known == hash).map(|(_, voter_set)| voter_set)
    }

    /// Translates the voters to the short ids of a new config. A short id avoids collisions with
    /// the other servers, so it can change with the list of servers.
    pub(crate) fn renumber(&mut self, to: &IndexMap) {
        for (_, set) in &mut self.0 {
            set.voters = set.voters.iter().map(|voter| to.short_id(*voter).unwrap_or(*voter)).collect();
        }
    }

    /// Adds the voter set of the config that has just been replaced.
    pub(crate) fn add(&mut self, hash: u32, voter_set: VerdictQuorum) {
        self.0.retain(|(known, _)| *known != hash);
        if self.0.len() >= limits::VOTER_SET_HISTORY_LEN {
            self.0.pop_front();
        }
        self.0.push_back((hash, voter_set));
    }
}
