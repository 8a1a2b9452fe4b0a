//! Says which stop an item waits for: that on a holder which has died (R15), that of an ended
//! definition (R16), or its own after `flip item stop` (R18).

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::{Time, millis};
use crate::config::ItemMode;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::report::why::WaitReason;
use crate::rules::view::Liveness;

/// An item that may still run as it was defined before an edit.
pub(super) struct AwaitedStop {
    pub(super) id: ItemId,
    pub(super) name: String,
    pub(super) server: usize,
}

impl Observer<'_> {
    /// Returns the normal wait of a failover: the voters keep their promises to the former holder.
    pub(super) fn failover_wait_reason(&self, at: ItemRef, now: Time) -> Option<WaitReason> {
        let LowerLayers { cx, members, leases, .. } = self.base;
        let &[successor] = self.items.assignment.assigned_holders(self.base, at) else { return None };
        let holder = self.last_holder_if_silent(at).filter(|holder| *holder != successor)?;
        if !self.base.needs_lease(at) || !members.has_quorum || self.is_active_on_reachable_server(at) {
            return None;
        }

        let mut voters = cx.config.voters.clone();
        voters.retain(|voter| *voter == cx.config.me || members.is_up_and_responsive(*voter));
        let in_ms = millis(leases.wait_for_silent_holder(cx, at, holder, &voters, now));
        let (from, to) = (cx.server_name(holder), cx.server_name(successor));
        (in_ms > 0).then_some(WaitReason::FormerHolder { from, to, in_ms })
    }

    /// Returns the other item that has to stop before this one may start.
    pub(super) fn awaited_stop(&self, at: ItemRef, now: Time) -> Option<AwaitedStop> {
        let LowerLayers { cx, leases, gossip, .. } = self.base;
        if let Some((id, former)) = self.items.former.awaited_by(cx.item_id(at)) {
            return Some(AwaitedStop { id, name: former.name.clone(), server: former.server? });
        }

        let id = leases.former_item_in_the_way(cx, cx.item_id(at), now)?;
        if cx.config.item_at(at).mode == ItemMode::Stopped || self.is_active_on_reachable_server(at) {
            return None;
        }

        let promised_to = cx.item_index.find(id).and_then(|position| leases.voter.promised_to(position, now));
        let known = cx.find_item(id).map(|at| cx.config.item_at(at).name.as_str());
        let name = known.or(cx.definitions.former_name(id))?.to_owned();
        Some(AwaitedStop { id, name, server: gossip.unclean_on(cx, id).or(promised_to)? })
    }

    /// Returns what is left of the stop of an item that an operator has stopped or removed.
    pub(super) fn stop_wait_reason(&self, at: ItemRef, now: Time) -> Option<WaitReason> {
        let LowerLayers { cx, leases, .. } = self.base;
        // The voters do not answer for a removed item. It stays listed for as long as it is promised.
        let is_being_removed = cx.config.item_at(at).retired && self.base.needs_lease(at);
        if cx.config.item_at(at).mode != ItemMode::Stopped && !is_being_removed {
            return None;
        }

        let silent = self.last_holder_if_silent(at);
        if leases.is_stop_unconfirmed(cx.item_id(at)) || is_being_removed {
            let holder = leases.voter.promised_to(cx.item_index.at(at), now).or(silent);
            return Some(WaitReason::Stopping { on: holder.map(|server| cx.server_name(server)) });
        }
        silent.map(|server| WaitReason::UnconfirmedStop { on: cx.server_name(server) })
    }

    /// Returns the server that has had an item last, if it has fallen silent with it.
    fn last_holder_if_silent(&self, at: ItemRef) -> Option<usize> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let last_holder = self.items.table.slot(at).last_holder;

        self.base.other_reporters(at).find(|server| {
            let is_silent =
                members.view.get(*server).life != Liveness::Left && !members.is_up_and_responsive(*server);
            let has_had_it = match gossip.last_reported_state(*server, cx.item_id(at)) {
                None | Some(ItemState::Standby | ItemState::Failing) => false,
                Some(ItemState::Acquiring) => true,
                Some(_) => last_holder.is_none_or(|last| last == cx.hash_of(*server)),
            };
            is_silent && has_had_it
        })
    }
}
