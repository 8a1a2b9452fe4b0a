//! Saves datagrams when all servers of a large cluster make the same change of the config.
//!
//! A node tells the others which config it runs by a digest of the config. In a large cluster, a
//! digest from every server to every other one would cost too much. So a node switches its config
//! in these steps:
//!
//! 1. `expect_shared_change` marks most servers as "config unknown" instead of "config differs".
//! 2. The node switches to the new config.
//! 3. `finish_shared_change` returns the few servers that get a digest.
//!
//! A move of an item may have to wait until this node knows which config another server runs.
//! `probe_config` then asks that server, because its digest may not have been sent, or may be lost.

use crate::base::coverage::reached;
use crate::base::limits::CONFIG_SKEW_DELAY;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;

impl Membership {
    /// Prepares for a change of the config that all servers make. Returns true if only the servers
    /// from `finish_shared_change` need a digest afterwards, and false if all do.
    pub(crate) fn expect_shared_change(&mut self, cx: &Ctx) -> bool {
        if !cx.is_large_cluster() {
            return false;
        }
        reached!("scale: a new config was announced to few");

        // A server that has this node's old config will make the change too. Its old digest would
        // look like a difference afterwards, so that digest is forgotten.
        for server in cx.others() {
            if !Self::needs_digest_of_each_change(cx, server) && !self.has_other_config(server) {
                self.records.get_mut(server).config.digest = None;
            }
        }
        true
    }

    /// Returns the servers that get a digest after a shared change. Besides those that always need
    /// one, these are the servers whose digest is still known. They made the change earlier, and
    /// may be waiting for this node to catch up.
    pub(crate) fn finish_shared_change(&mut self, cx: &Ctx) -> Vec<usize> {
        // `skewed_servers` are those whose digest differs even from the new config. That digest is
        // from before the change, which they have probably made too. A stuck server has not: if each
        // change made it look well again, the wait to inherit its items would never end.
        for server in self.skewed_servers.clone() {
            if !Self::needs_digest_of_each_change(cx, server) && !self.records.get(server).config.is_stuck {
                self.records.get_mut(server).config.digest = None;
                self.skewed_servers.remove(&server);
            }
        }

        let mut servers = self.up_others(cx);
        servers
            .retain(|server| Self::needs_digest_of_each_change(cx, *server) || self.is_config_known(*server));
        servers
    }

    /// Returns whether a server gets a digest after every change. Voters compare their configs with
    /// each other.
    fn needs_digest_of_each_change(cx: &Ctx, server: usize) -> bool {
        cx.is_voter() && cx.config.voters.contains(&server)
    }

    /// Pings a server to learn its config, unless it has answered or was asked a moment ago.
    pub(crate) fn probe_config(&mut self, cx: &mut Ctx, server: usize) {
        let is_recent = |at: Option<Time>| at.is_some_and(|at| cx.now.since(at) < CONFIG_SKEW_DELAY);
        let record = self.records.get_mut(server);
        // The answer to a ping carries a hash of the config. `holder_pinged_at` is shared with the
        // other pings that are sent because of items, whose answers serve as well.
        if !is_recent(record.last_proven_alive) && !is_recent(record.holder_pinged_at) {
            record.holder_pinged_at = Some(cx.now);
            self.ping(cx, server, PingPurpose::Probe);
        }
    }
}
