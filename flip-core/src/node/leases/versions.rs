//! A voter has promises for only one version of a system at a time. Two quorums share a voter, so
//! only one version has holders, whatever the members know of each other.
//!
//! The *versions* of a system are systems that replace each other, as in a rolling update that
//! changes the number of shards. A voter checks this rule before it grants any claim.

use std::time::Duration;

use crate::base::id::ItemRef;
use crate::node::channel::ctx::Ctx;
use crate::node::leases::NodeLeases;

impl NodeLeases {
    /// Makes a system the only version for which this voter has promises. If another version still
    /// has a promise, the error is the time for which that promise lasts.
    pub(super) fn try_switch_version(&mut self, cx: &Ctx, system: usize) -> Result<(), Duration> {
        // The set has the systems whose other versions are already known to have no promises here.
        if self.promised_versions.contains(&system) {
            return Ok(());
        }

        let others = cx.config.other_versions(system);
        let items = others.iter().flat_map(|&system| {
            (0..cx.config.systems[system].items.len()).map(move |item| ItemRef { system, item })
        });
        let items = items.map(|at| (cx.item_index.at(at), cx.item_id(at)));
        // An orphaned promise is one to a server that the config no longer lists.
        let mut waits = items.clone().map(|item| self.voter.promised_or_orphaned_for(item, cx.now));
        if let Some(wait) = waits.find(|wait| !wait.is_zero()) {
            return Err(wait);
        }

        // All promises of the other versions have expired, but a renewal by their holder would
        // revive them, so they are forgotten.
        for (position, id) in items {
            self.voter.forget(position, id);
        }
        self.promised_versions.retain(|other| !others.contains(other));
        self.promised_versions.insert(system);
        Ok(())
    }
}
