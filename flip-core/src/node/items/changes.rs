//! Changes of an item's state, and their reasons.

use crate::base::event::{Event, ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::report::link::LinkState;
use crate::rules::view::Life;

impl Items {
    /// Returns why placement puts an item where it is.
    pub(crate) fn why(&self, base: &Base, at: ItemRef) -> Reason {
        let is_address = base.cx.config.systems[at.system].items[at.item].ip.is_some();
        match self.table.home(at) {
            _ if !base.members.has_quorum => Reason::Isolated,
            Some(_) if self.is_where_it_stays(base, at) && !self.table.placed => Reason::Home,
            Some(home) if base.gossip.is_drained(&base.cx, home) => Reason::Drain,
            Some(home) if base.gossip.is_inactive(&base.members, home) => Reason::Inactive,
            Some(home) if self.table.holders(at).contains(&home) => {
                if self.table.placed && !self.table.at(at).fresh { Reason::Failback } else { Reason::Home }
            }
            Some(home) if base.members.view.get(home).life == Life::Left => Reason::Leave,
            Some(home) if self.failed_on(base, home, at) => Reason::HookFailed,
            // No client waits for an address that no server has had, so there is time to probe for
            // another host that uses it.
            Some(_) if is_address && !self.table.at(at).was_held => Reason::Home,
            Some(_) => Reason::Failover,
            // A replicated item has no home but this node.
            None if base.gossip.is_drained(&base.cx, base.cx.config.me) => Reason::Drain,
            None => Reason::Home,
        }
    }

    /// Returns whether an item is kept from a server by nothing but failed hooks.
    pub(crate) fn failed_on(&self, base: &Base, server: usize, at: ItemRef) -> bool {
        let id = base.cx.item_id(at);
        base.members.view.is_up(server)
            && base.gossip.states(&base.members, server, id, ItemState::Failing)
            && self.fitness_on(base, server, at) == Fitness::Fit
    }

    /// Changes the state of an item here, and reports and records the change.
    pub(crate) fn change(&mut self, base: &mut Base, at: ItemRef, to: ItemState, reason: Reason) {
        let item = self.table.at_mut(at);
        let from = item.state;
        if from == to {
            return;
        }
        item.state = to;
        item.since = base.cx.now;
        item.decided |= reason != Reason::Adopted;
        item.fresh &= to != ItemState::Active;
        item.was_held |= to == ItemState::Active;
        item.here.unwanted = None;
        if to == ItemState::Standby {
            (item.here.rival, item.here.taken) = (None, false);
        }
        let why = item.reason;
        if (from, to) == (ItemState::Releasing, ItemState::Standby) {
            base.members.note_release(&mut base.cx);
        }
        self.note_change(base, at, from, to, why);
        self.table.unstated = true;
        self.table.misplaced |= from == ItemState::Failing || to == ItemState::Failing;
        self.table.look_at(at);
        if matches!(to, ItemState::Standby | ItemState::Acquiring) {
            // Its program is about to hear that the item is not here, or nobody can wait for it.
            self.on_preparing(base, at, to == ItemState::Standby);
        }
        self.remember_move(base, at, from, to, reason);
        base.cx.event(Event::Item { item: at, from, to, reason });
        if to == ItemState::Active {
            self.may_stay_here(base, at);
            if base.gossip.other_holder(&base.cx, &base.members, at).is_some() {
                self.note_rival(base, base.cx.item_id(at));
            }
        }
    }

    /// Returns the state of an item here, and since when it has had that state.
    pub(crate) fn item_state(&self, at: ItemRef) -> (ItemState, Time) {
        let item = self.table.at(at);
        (item.state, item.since)
    }

    /// Returns whether this node has not decided yet what becomes of an item after the start:
    /// either nothing was placed, or the item's checks have not ended.
    pub(crate) fn is_undecided(&self, at: ItemRef) -> bool {
        !self.table.at(at).decided
            && (!self.table.placed || matches!(self.own_fitness(at), Fitness::Young | Fitness::Unproven))
    }

    /// Returns the LINK state of an item here.
    pub(crate) fn link_state(&self, at: ItemRef) -> LinkState {
        LinkState::of(self.item_state(at).0, self.is_undecided(at))
    }
}
