//! The two rules by which a node knows who grants leases. [`Ctx::voter_rule`] chooses one, so that
//! the other parts need not know which.

use super::ActiveVoters;
use crate::config::Config;
use crate::node::channel::ctx::Ctx;

/// The rule that names the voters, and its consequences for a change of them.
pub(crate) trait VoterRule {
    /// Returns the servers that are asked for leases.
    fn granters(&self, config: &Config) -> Vec<usize>;

    fn is_granter(&self, config: &Config, server: usize) -> bool;

    /// Returns those of the granters whose grants count.
    fn counted_granters(&self, config: &Config) -> Vec<usize>;

    /// Returns the voters of which a lease needs a quorum, and that quorum; none if they are those
    /// of the config.
    fn lease_quorum(&self, config: &Config) -> Option<(&[usize], usize)>;

    /// Returns whether the voters change by their own agreement, and not with the config.
    fn is_agreed(&self) -> bool;
}

/// The rule that ships: the voters are those of the agreed set, and nobody before there is one.
impl VoterRule for ActiveVoters {
    fn granters(&self, _: &Config) -> Vec<usize> {
        self.granters.keys().copied().collect()
    }

    fn is_granter(&self, _: &Config, server: usize) -> bool {
        self.granters.contains_key(&server)
    }

    fn counted_granters(&self, config: &Config) -> Vec<usize> {
        self.granters(config)
    }

    fn lease_quorum(&self, config: &Config) -> Option<(&[usize], usize)> {
        // The config's `quorum` may demand more than a majority, but never less. Without a set,
        // that key does not apply.
        let custom_quorum = if self.set().is_some() { config.quorum } else { 0 };
        Some((&self.current.granters, self.current.majority.max(custom_quorum)))
    }

    fn is_agreed(&self) -> bool {
        true
    }
}

/// The rule of release 0.1.0 (R9): the config lists the voters. It is frozen, and applies only
/// while a member runs that release, or has no catalog. `replica::legacy_voters` changes the list.
#[derive(Debug, Default)]
pub(crate) struct LegacyVoters {
    /// Servers that become voters as soon as they have stored the catalog, in ascending order. They
    /// already grant leases, so that no holder loses a lease when their grants begin to count.
    pub(crate) pending: Vec<usize>,
}

impl VoterRule for LegacyVoters {
    fn granters(&self, config: &Config) -> Vec<usize> {
        config.voters.iter().chain(&self.pending).copied().collect()
    }

    fn is_granter(&self, config: &Config, server: usize) -> bool {
        config.voters.binary_search(&server).is_ok() || self.pending.contains(&server)
    }

    fn counted_granters(&self, config: &Config) -> Vec<usize> {
        config.voters.clone()
    }

    fn lease_quorum(&self, _: &Config) -> Option<(&[usize], usize)> {
        None
    }

    fn is_agreed(&self) -> bool {
        false
    }
}

impl Ctx {
    pub(crate) fn voter_rule(&self) -> &dyn VoterRule {
        match &self.voting.legacy {
            Some(legacy) => legacy,
            None => &self.voting,
        }
    }

    pub(crate) fn lease_granters(&self) -> Vec<usize> {
        self.voter_rule().granters(&self.config)
    }

    pub(crate) fn grants_leases(&self, server: usize) -> bool {
        self.voter_rule().is_granter(&self.config, server)
    }
}
