//! Per-server bookkeeping (last contact, flaps, config digest), in addition to the liveness in the
//! [`view`](crate::rules::view).
//!
//! This file only holds the data. The other files of `membership` read and write the fields. A
//! *flap* is a recent verdict.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::base::voter_set::SetId;
use crate::config::DigestFormat;
use crate::config::index_map::IndexMap;

/// One record for each server of which there is something to remember.
#[derive(Debug, Default)]
pub(crate) struct ServerRecords(SortedMap<usize, ServerRecord>);

/// This node's notes about one other server, which "it" means in the fields.
#[derive(Debug, Default)]
pub(crate) struct ServerRecord {
    /// When it was last heard.
    pub(super) last_heard: Option<Time>,
    /// When it is taken to have failed, by the last verdict on it.
    pub(super) failed_at: Option<Time>,
    /// When it was heard again after a silence.
    pub(super) contact_restored_at: Option<Time>,
    /// When the newest ping that it answered was sent.
    pub(super) last_proven_alive: Option<Time>,
    /// When it was last pinged because of the items that it holds.
    pub(super) holder_pinged_at: Option<Time>,
    /// This voter casts no ballot against it before then, because it has renewed its leases.
    pub(super) no_ballot_before: Time,
    /// True if it and this node hold leases whose renewals are their heartbeats.
    pub(super) has_heartbeat: bool,
    /// Its feature version, a number that tells which features its release supports; none until it
    /// has sent that.
    pub(super) feature_version: Option<u16>,
    /// Since when every ping to it has asked for its feature version.
    pub(super) version_asked_since: Option<Time>,
    /// The times of the recent verdicts on it, by the generation that was declared down.
    pub(super) flaps: SortedMap<u64, Time>,
    /// The newest verdict on it, while voters have not acknowledged that.
    pub(super) verdict_broadcast: Option<VerdictBroadcast>,
    pub(super) config: PeerConfigState,
    /// The set of voters that it has last reported using.
    pub(super) voter_set: Option<SetId>,
}

/// How far a verdict has spread.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct VerdictBroadcast {
    /// The voters that have not acknowledged it.
    pub(super) unacknowledged: BTreeSet<usize>,
    /// How often it was sent.
    pub(super) attempts: u32,
}

/// The config that a server runs, as far as it is known.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerConfigState {
    /// The format in which its digest has last matched this node's config.
    pub(super) format: Option<DigestFormat>,
    /// The digest that it advertised last: the two `hashes`, folded into one short number.
    pub(super) digest: Option<u32>,
    /// The hashes that it advertised last.
    pub(super) hashes: Option<ConfigHashes>,
    /// A copy of `hashes` if they differed from this node's, and since when; cleared when this node
    /// changes its config. The server is reported when it advertises the same difference again.
    pub(super) suspected_skew: Option<(ConfigHashes, Time)>,
    /// True from when it has advertised the same difference twice, until it runs this node's config.
    /// It then does not follow changes, as with a full disk.
    pub(super) is_stuck: bool,
    /// True if it was reported to the operator because of its config.
    pub(super) is_reported: bool,
}

/// The two hashes of a config.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConfigHashes {
    /// Covers the list of servers and voters.
    pub(super) voters: u32,
    /// Covers everything that must be equal on all servers.
    pub(super) content: u64,
}

impl ServerRecords {
    /// Returns the record of a server, which is empty if there is nothing to remember.
    pub(super) fn get(&self, server: usize) -> &ServerRecord {
        static EMPTY: LazyLock<ServerRecord> = LazyLock::new(ServerRecord::default);
        self.0.get(&server).unwrap_or(&EMPTY)
    }

    pub(super) fn get_mut(&mut self, server: usize) -> &mut ServerRecord {
        self.0.entry(server).or_default()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &ServerRecord)> {
        self.0.iter().map(|(server, record)| (*server, record))
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut ServerRecord> {
        self.0.values_mut()
    }

    /// Remaps positions after a config change. A server whose config differs from the new one is
    /// detected and reported anew.
    pub(super) fn reindex(&mut self, to: &IndexMap) {
        to.map_of_servers(&mut self.0);
        for record in self.0.values_mut() {
            if let Some(verdict) = &mut record.verdict_broadcast {
                to.set_of_servers(&mut verdict.unacknowledged);
            }
            record.config = PeerConfigState { suspected_skew: None, is_reported: false, ..record.config };
        }
    }
}
