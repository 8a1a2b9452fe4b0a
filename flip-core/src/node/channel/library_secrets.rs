//! Handles a changed secret in a program that embeds flip as a library.
//!
//! Such programs never change the cluster's *key ring*, its versioned set of encryption keys. Each
//! process encrypts with its configured secret. If it finds another secret in its state dir, it
//! cannot tell which of the two the other servers use. So it starts with a ring of both, until
//! `drop_former_secret` can drop the old one. That ring keeps version 0, so it is never sent to
//! others.

use crate::base::limits;
use crate::config::ClusterKey;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::wire::ring::{KeyRing, key_id};

impl Ctx {
    /// Drops the former secret that a process of the library has found in its state dir. That is
    /// safe once this node has a quorum, and all servers that it has heard use the configured
    /// secret. Until then, the timer repeats the check.
    pub(crate) fn drop_former_secret(&mut self, has_quorum: bool) {
        let ring = self.channel.seals.ring();
        // Only a ring of version 0 with several keys has a former secret.
        if ring.stamp().version > 0 || ring.keys().len() == 1 {
            return;
        }

        let own = key_id(&self.config.key);
        let used: Vec<_> = self.others().filter_map(|server| self.channel.sessions.key(server)).collect();
        if has_quorum && used.iter().all(|id| *id == own) {
            self.adopt_ring(KeyRing::new(self.config.key.clone()));
        } else {
            self.timers.set(NodeTimer::RetireKeys, self.now + limits::KEY_GRACE_PERIOD);
        }
    }

    /// Returns the key for a frame to a server that may not know this one. That is the active key,
    /// except in a ring of version 0: it may hold two secrets of the library, of which either may
    /// be the cluster's, so one is picked at random.
    pub(crate) fn key_for_non_member(&self, random: [u8; 24]) -> &ClusterKey {
        let ring = self.channel.seals.ring();
        match ring.stamp().version {
            0 => &ring.keys()[usize::from(random[0]) % ring.keys().len()],
            _ => ring.active_key(),
        }
    }
}
