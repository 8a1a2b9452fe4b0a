//! The state of the other servers' catalogs, as their digests have shown it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::id::ServerHash;
use crate::base::time::Time;

/// Delay of the digest broadcast after a change, so that several changes share one.
const DIGEST_DELAY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(in crate::node::replica) struct PeerCatalogs {
    /// Servers that were seen to have the same catalog since it last changed.
    in_sync: BTreeSet<ServerHash>,
    /// Servers whose last digest showed another catalog.
    out_of_sync: BTreeSet<ServerHash>,
    /// When a digest of the present catalog goes to all servers.
    digest_due: Option<Time>,
    /// How often another server had a config file of the same version with different content.
    conflict_count: u64,
}

impl PeerCatalogs {
    /// Returns the state for a catalog that no other server has seen, whose digest is due at once.
    pub(in crate::node::replica) fn unannounced(now: Time) -> Self {
        Self { digest_due: Some(now), ..Self::default() }
    }

    pub(in crate::node::replica) fn is_in_sync(&self, server: ServerHash) -> bool {
        self.in_sync.contains(&server)
    }

    pub(in crate::node::replica) fn differs(&self, server: ServerHash) -> bool {
        self.out_of_sync.contains(&server)
    }

    pub(in crate::node::replica) fn any_differs(&self) -> bool {
        !self.out_of_sync.is_empty()
    }

    pub(in crate::node::replica) const fn conflict_count(&self) -> u64 {
        self.conflict_count
    }

    pub(in crate::node::replica) const fn due(&self) -> Option<Time> {
        self.digest_due
    }

    /// Returns true once when the digest has to go to all servers.
    pub(in crate::node::replica) fn take_due_digest(&mut self, now: Time) -> bool {
        self.digest_due.take_if(|at| *at <= now).is_some()
    }

    /// Voids all comparisons, because this node's catalog has changed.
    pub(in crate::node::replica) fn on_own_change(&mut self, now: Time) {
        self.in_sync.clear();
        self.digest_due.get_or_insert(now + DIGEST_DELAY);
    }

    /// Records that a server has the same records. Its config file may still conflict.
    pub(super) fn on_same_records(&mut self, server: ServerHash, has_same_file: bool) {
        self.out_of_sync.remove(&server);
        if has_same_file {
            self.in_sync.insert(server);
        }
    }

    pub(super) fn on_difference(&mut self, server: ServerHash) {
        self.out_of_sync.insert(server);
    }

    pub(super) fn on_restart(&mut self, server: ServerHash) {
        self.in_sync.remove(&server);
    }

    pub(super) const fn on_file_conflict(&mut self) {
        self.conflict_count += 1;
    }
}
