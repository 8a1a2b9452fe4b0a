//! Keeps a service that has failed everywhere on its last server, with the resources that work. To
//! give it up again and again would restart a database for the sake of a mailer.
//!
//! The item keeps its lease, and `alive` is called again after growing pauses. The script then goes
//! on from the resource that has failed.

#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;

impl Items {
    /// Returns whether a service that has used up `fall` here has no other server to go to.
    pub(crate) fn is_last_server(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        if !cx.config.systems[at.system].keeps_what_works() || self.demand(base, at) != ItemDemand::Here {
            return false;
        }

        // A ban may be weeks old, so each such server gets a turn first. If the service has come
        // back here after that, they have had it.
        let cool_down_end = self.table.item(at).hooks.cool_down_end;
        let has_returned = cool_down_end.is_some_and(|end| cx.now.since(end) < limits::FLAP_WINDOW);
        let is_left = |server: usize| {
            let is_last_resort = cx.config.rules.drained_as_last_resort && gossip.is_drained(cx, server);
            let has_failed = base.published_state(server, at) == Some(ItemState::Failing);
            members.view.is_live(server)
                && (is_last_resort || !gossip.must_release_all(cx, members, server))
                && !(has_failed && has_returned)
        };
        !cx.config.allowed_servers(at).any(|server| server != cx.config.me && is_left(server))
    }

    /// Lets the next `alive` hook wait, instead of giving the service up.
    pub(crate) fn stay_as_last_server(&mut self, base: &mut LowerLayers, at: ItemRef, pause: Duration) {
        let item = self.table.item_mut(at);
        // The turn of the others does not come again for as long as the failures go on.
        item.hooks.cool_down_end = item.hooks.cool_down_end.map(|_| base.cx.now + pause);
        self.table.facts_dirty = true;
        self.delay_next_hook(base, at, pause);
    }

    /// Returns whether such a pause is over early, because the service is to leave.
    pub(crate) fn leaves_last_server(&self, base: &LowerLayers, at: ItemRef) -> bool {
        base.cx.config.systems[at.system].keeps_what_works()
            && matches!(self.table.local_state(at), ItemState::Acquiring | ItemState::Active)
            && self.demand(base, at) != ItemDemand::Here
    }
}
