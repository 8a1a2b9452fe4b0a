//! Translates the agreed *voter set* into positions in the running config, so that all parts of a
//! node can ask `cx.voting` who votes. `node::voters` runs the agreement, and `apply_to` is called
//! for each new set or config.
//!
//! A server that has lost its state has forgotten which leases it granted. So it still counts for
//! failure detection and for edits of the config, but is no *granter* of leases until a set names
//! its new disk.
//!
//! After a change, the *former* set counts too, until the new one is settled.
//!
//! A node with a catalog and no set is *unfounded*: it waits for the first set, and nobody grants
//! leases meanwhile. A node without a catalog takes no part in the agreement. Its voters are those
//! that its config lists (rule R9).
//!
//! Rule R9 is in `docs/internals/guarantees.md`, and rule V3 in `rules::voters`.

use crate::base::quorum::majority;
use crate::base::sorted_map::SortedMap;
use crate::base::voter_set::{DiskId, SetId, Voter, VoterSet, names};
use crate::config::{Config, Server};
use crate::node::channel::ctx::Ctx;
use crate::wire::voters::VoterMessage;

/// The voters that a node counts.
#[derive(Debug)]
pub(crate) struct ActiveVoters {
    /// This server's disk; none in a node that takes no part in the agreement.
    pub(crate) disk: Option<DiskId>,
    set: Option<VoterSet>,
    /// The servers that are asked for leases, each with the disk that has to answer.
    pub(crate) granters: SortedMap<usize, DiskId>,
    pub(crate) current: VoterPositions,
    /// The voters of the former set, until the current one is settled.
    pub(crate) former: Option<VoterPositions>,
}

/// The voters of one set.
#[derive(Clone, Debug, Default)]
pub(crate) struct VoterPositions {
    /// The servers with the voters' names, ascending. They count when the voters declare a server
    /// down, and when they acknowledge an edit.
    pub(crate) servers: Vec<usize>,
    /// Those that also have the voters' disks. Only they count for leases.
    pub(crate) granters: Vec<usize>,
    pub(crate) majority: usize,
}

impl Default for ActiveVoters {
    fn default() -> Self {
        Self::new(None, None)
    }
}

impl ActiveVoters {
    /// Returns voters without positions. [`Self::apply_to`] finds them.
    pub(crate) fn new(disk: Option<DiskId>, set: Option<VoterSet>) -> Self {
        let current = VoterPositions { majority: 1, ..VoterPositions::default() };
        Self { disk, set, granters: SortedMap::new(), current, former: None }
    }

    /// Returns whether the voters change by their own agreement, and not with the config.
    pub(crate) const fn is_agreed(&self) -> bool {
        self.disk.is_some()
    }

    pub(crate) const fn is_unfounded(&self) -> bool {
        self.is_agreed() && self.set.is_none()
    }

    /// Returns the set and the disk that a claim to a server has to name.
    pub(crate) fn claim_target(&self, server: usize) -> Option<(SetId, DiskId)> {
        Some((self.set()?.id(), *self.granters.get(&server)?))
    }

    pub(crate) const fn set(&self) -> Option<&VoterSet> {
        self.set.as_ref()
    }

    /// Replaces the voters of a config by those of the set. A voter that the config does not name
    /// is added as a retired server, so that it gets no items, but this node can talk to it.
    pub(crate) fn apply_to(&mut self, config: &mut Config) {
        let Some(set) = &self.set else { return };
        for voter in set.all_voters() {
            add_retired(config, voter);
        }

        // The current voters come first. So if the two sets name different disks for a server, the
        // new disk wins.
        self.granters.clear();
        for voter in set.all_voters() {
            if let (Some(server), Some(disk)) = (config.servers.with_id(&voter.name), voter.disk) {
                self.granters.entry(server).or_insert(disk);
            }
        }
        // Another server checks by itself that a claim names its disk (V3). This server's claims to
        // itself name no disk, so it must not be among its own granters if the set names another
        // disk for it.
        self.granters.retain(|server, disk| *server != config.me || Some(*disk) == self.disk);

        self.current = VoterPositions::new(&set.voters, config, &self.granters);
        self.former = set.former.as_ref().map(|former| VoterPositions::new(former, config, &self.granters));
        if config.voters != self.current.servers {
            // A `quorum` in the config is meant for the voters of the config.
            config.quorum = self.current.majority;
            config.voters.clone_from(&self.current.servers);
        }
    }

    /// Returns the hash that ballots carry, so that they count only among nodes with the same
    /// voters. `wanted` is the config before `apply_to`. If that config lists the voters of the
    /// set, the result is the config's own hash. Otherwise the names of the set's voters are mixed
    /// in.
    pub(crate) fn voters_hash(&self, wanted: &Config) -> u32 {
        let set = match self.set() {
            Some(set) if wanted.voters != self.current.servers => set,
            _ => return wanted.voters_hash(),
        };

        let hash = blake3::hash(Vec::from_iter(names(&set.voters)).join("\n").as_bytes());
        wanted.voters_hash() ^ u32::from_be_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
    }

    /// Returns how many more of the former voters must agree, besides those that `agrees` selects.
    pub(crate) fn former_missing(&self, agrees: impl Fn(usize) -> bool) -> usize {
        let Some(former) = &self.former else { return 0 };
        // If only disks have changed, both sets have the same servers. The quorum of the current
        // set is then enough.
        if former.servers == self.current.servers {
            return 0;
        }

        let agreeing = former.servers.iter().filter(|server| agrees(**server)).count();
        former.majority.saturating_sub(agreeing)
    }
}

impl VoterPositions {
    fn new(voters: &[Voter], config: &Config, disks: &SortedMap<usize, DiskId>) -> Self {
        let mut positions = Vec::new();
        for voter in voters {
            if let Some(server) = config.servers.with_id(&voter.name) {
                positions.push((server, voter.disk));
            }
        }
        positions.sort_unstable();

        let granters =
            positions.iter().filter(|(server, disk)| disk.is_some() && disks.get(server) == disk.as_ref());
        Self {
            servers: positions.iter().map(|(server, _)| *server).collect(),
            granters: granters.map(|(server, _)| *server).collect(),
            majority: majority(voters.len()),
        }
    }
}

/// Appends a voter to the servers of a config, unless its name is there.
fn add_retired(config: &mut Config, voter: &Voter) {
    if config.servers.with_id(&voter.name).is_some() {
        return;
    }

    let short = config.servers.free_short_id(&voter.name);
    config.servers.push(Server {
        id: voter.name.clone(),
        short,
        addr: voter.addr,
        more: Vec::new(),
        host: None,
        systems: Vec::new(),
        priority: 0,
        retired: true,
    });
}

impl Ctx {
    /// Returns the servers that are asked for leases.
    pub(crate) fn lease_granters(&self) -> Vec<usize> {
        if self.voting.is_agreed() {
            self.voting.granters.keys().copied().collect()
        } else {
            self.config.voters.clone()
        }
    }

    pub(crate) fn grants_leases(&self, server: usize) -> bool {
        if self.voting.is_agreed() {
            self.voting.granters.contains_key(&server)
        } else {
            self.config.voters.binary_search(&server).is_ok()
        }
    }

    /// Queues a message of the agreement on the voters, like [`Ctx::send`]. The receiver may be any
    /// server.
    pub(crate) fn send_to_voter(&mut self, to: usize, message: &VoterMessage) {
        for (kind, content) in message.encode() {
            self.send_content(to, kind, &content);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::voter_set::tests::{disk, set};
    use crate::testing;

    /// Its former disk may have promised the item to a holder that still counts on that.
    #[test]
    fn a_server_with_a_new_disk_grants_itself_no_lease() {
        for (own, granters) in [(disk('b'), vec![0, 1, 2]), (disk('B'), vec![0, 2])] {
            let mut voting = ActiveVoters::new(Some(own), Some(set("abc")));
            voting.apply_to(&mut testing::config("abc", "b"));
            assert_eq!(Vec::from_iter(voting.granters.keys().copied()), granters);
            assert_eq!(voting.current.granters, granters);
            assert_eq!((voting.current.servers, voting.current.majority), (vec![0, 1, 2], 2));
        }
    }
}
