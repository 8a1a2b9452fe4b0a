//! Changes in the parts below the items, and their effects on the items.

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::node::channel::ctx::Timer;
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::node::membership::leaving::Leaving;

impl Items {
    /// Takes in the changes that the parts below the items have reported.
    pub(crate) fn take_news(&mut self, base: &mut Base) {
        let news = std::mem::take(&mut base.cx.news);
        for (server, changes) in &news.moved {
            self.remember_facts(base, *server, changes);
        }
        for item in news.reannounce {
            self.reannounce(base, item);
        }
        for item in news.released {
            self.reannounce(base, item);
            base.leases.claim_soon(&mut base.cx, item);
        }
        let misplaced = news.moved.iter().any(|(server, changes)| self.is_elsewhere(base, *server, changes));
        for (server, changes) in news.moved {
            for (id, _, state) in changes {
                if let (Some(ItemState::Active), Some(at)) = (state, base.cx.find(id)) {
                    self.table.at_mut(at).was_held = true;
                }
            }
            self.note_rivals(base, server);
        }
        for item in news.confirmed {
            self.on_confirmed(base, item);
        }
        for server in news.died {
            let heard = base.members.last_heard(server).unwrap_or(base.cx.now);
            base.gossip.remember_death(&mut base.cx, server, heard);
        }
        if news.reach {
            self.reach_changed();
        }
        if news.configs {
            self.without_skewed.clear();
            self.table.look_at_all();
        }
        if news.items {
            self.table.look_at_all();
        }
        if news.up {
            self.member_joined(base);
        }
        if news.fitness {
            self.ask_for_roles(base);
        }
        if news.announce {
            self.reannounce_all(base);
        }
        if news.quorum {
            self.doubt_host_items();
            self.stays_changed(base);
        }
        if news.place || misplaced || news.settled && self.table.is_stale() {
            self.compute_placement(base);
        }
        if let Some(until) = news.settle {
            self.table.set_stale();
            base.cx.timers.set_earlier(Timer::Settle, until);
        }
        if let Some(over) = news.declared_down {
            self.begin_generation(base, over);
        }
    }

    /// Begins the departure of this node: it first hands over its items, then says goodbye.
    pub(crate) fn leave(&mut self, base: &mut Base) {
        if base.members.leaving.is_some() {
            return;
        }
        base.members.leaving = Some(Leaving { since: base.cx.now, ..Leaving::default() });
        base.cx.timers.set(Timer::Handover, base.cx.now + limits::HANDOVER);
        self.state_facts(base);
        self.compute_placement(base);
        for server in base.cx.others() {
            base.members.drop_case(&mut base.cx, server);
        }
    }

    /// Begins the next generation of this node after a quorum declared `over` down. It starts with
    /// the same items, and asks the other servers what became of them.
    fn begin_generation(&mut self, base: &mut Base, over: u64) {
        base.members.begin_generation(&mut base.cx, over);
        base.gossip.sync.forget_contact();
        self.state_facts(base);
        base.gossip.restate_script_facts(&mut base.cx, &base.members);
        // A server that was declared down is not ready for items, and others have taken its own.
        self.compute_placement(base);
        // They may also have released them again, and neighbours still send there.
        self.reannounce_all(base);
        base.members.ping_all(&mut base.cx);
    }

    /// Ends the unclean state of an item, because it is certain that the item is gone from here.
    pub(crate) fn on_confirmed(&mut self, base: &mut Base, at: ItemRef) {
        if self.item_state(at).0 == ItemState::Unclean {
            self.change(base, at, ItemState::Standby, Reason::Confirmed);
            base.leases.release_lease(&mut base.cx, at);
        }
    }

    /// States to all servers which items this node has, and for which ones it is unfit.
    pub(crate) fn state_facts(&mut self, base: &mut Base) {
        let held = self.table.held(&base.cx.config);
        let (unfit, host_has) = (self.unfit(base), self.host_items.ids());
        base.gossip.state_own_facts(&mut base.cx, &base.members, held, unfit, host_has);
    }
}
