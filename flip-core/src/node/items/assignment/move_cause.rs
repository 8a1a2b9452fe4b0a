//! The cause of a move, which events, hooks, `notify` programs and metrics report.
//!
//! An item moves because of something that is true of the server which it leaves: that server has
//! died, stops, is drained, and so on. The cause is decided when placement assigns the item
//! elsewhere. It is final once the holder has let go, and is stored until another server has the
//! item. So a server that has restarted meanwhile does not change the story.
//!
//! An item that leaves no server has the cause `Home`, even if its first holder is not its home.

#[cfg(test)]
mod tests;

use crate::base::event::{ItemState, Reason};
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::{ItemRef, ServerHash};
use crate::config::SystemKind;
use crate::node::items::Items;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::rules::view::Liveness;

impl Items {
    /// Records that an item is active on a server.
    pub(crate) fn note_holder(&mut self, base: &LowerLayers, at: ItemRef, server: usize) {
        // The last facts of a dead server may arrive after those of its successor.
        let is_live = server == base.cx.config.me || base.members.view.is_live(server);
        let slot = self.table.slot_mut(at);
        if !is_live && slot.last_holder.is_some() {
            return;
        }

        slot.last_holder = Some(base.cx.hash_of(server));
        slot.move_cause = None;
        self.decide_move_cause(base, at);
    }

    /// Records that an item is not active on a server. If two servers had it, the other one is its
    /// holder now, even if it has had the item for longer.
    pub(crate) fn note_former_holder(&mut self, base: &LowerLayers, at: ItemRef, server: usize) {
        if self.table.slot(at).last_holder != Some(base.cx.hash_of(server)) {
            return;
        }

        let here = (self.table.local_state(at) == ItemState::Active).then_some(base.cx.config.me);
        if let Some(other) = here.or_else(|| base.gossip.other_holder(&base.cx, &base.members, at)) {
            self.note_holder(base, at, other);
        }
    }

    /// Records that a server holds all that its facts list. An item may have left it and come back
    /// while this node was cut off, which shows as no change.
    pub(crate) fn note_unchanged_holder(&mut self, base: &LowerLayers, server: usize) {
        let Some(facts) = base.gossip.current_facts(&base.members, server) else { return };
        let active = facts.held.iter().filter(|(_, (state, _))| *state == ItemState::Active);

        for at in active.filter_map(|(id, _)| base.cx.find_item(*id)) {
            let last = self.table.slot(at).last_holder.and_then(|holder| base.cx.server_with(holder));
            if last.is_none_or(|last| self.table.state_on(base, last, at) != ItemState::Active) {
                self.note_holder(base, at, server);
            }
        }
    }

    /// Decides why an item leaves its last holder, if placement assigns it elsewhere.
    pub(super) fn decide_move_cause(&mut self, base: &LowerLayers, at: ItemRef) {
        let slot = self.table.slot(at);
        let Some(holder) = slot.last_holder else { return };

        let mut assigned = self.assignment.holders(at).iter();
        let cause = if let Some(server) = assigned.find(|server| base.cx.hash_of(**server) == holder) {
            // A server that has let go of the item may be assigned it again, and yet not get it.
            slot.move_cause.filter(|_| self.table.state_on(base, *server, at) != ItemState::Active)
        } else {
            let server = base.cx.server_with(holder);
            let is_still_there =
                server.is_some_and(|it| self.table.state_on(base, it, at) == ItemState::Active);
            match self.reason_to_leave(base, at, holder) {
                // Without a successor, nothing has to move only because the holder is fine.
                Reason::Failback if self.assignment.holders(at).is_empty() => slot.move_cause,
                // A holder may die, or turn out to be dead, before a planned move is complete.
                Reason::Failover if is_down(base, holder) => Some(Reason::Failover),
                // The move has not begun, so the latest news of the holder decides.
                reason if is_still_there => Some(reason),
                reason => self.known_cause(at).or(Some(reason)),
            }
        };
        self.table.slot_mut(at).move_cause = cause;

        if cause.is_none() && self.assignment.holders(at).iter().any(|it| base.cx.hash_of(*it) == holder) {
            self.table.moving.remove(&at);
        } else {
            self.table.moving.insert(at);
        }
    }

    /// Returns the cause that was decided, unless that only says that nothing was known against the
    /// holder.
    fn known_cause(&self, at: ItemRef) -> Option<Reason> {
        self.table.slot(at).move_cause.filter(|cause| *cause != Reason::Failback)
    }

    /// Returns why an item comes to the server that takes it.
    pub(crate) fn arrival_cause(&self, base: &LowerLayers, at: ItemRef, taker: usize) -> Reason {
        if base.moves_without_verdict(at) {
            return Reason::Isolated;
        }
        // A replica is taken from no other server.
        if base.cx.config.systems[at.system].kind == SystemKind::Replicate {
            return Reason::Home;
        }

        // A node that has just started may have learned the facts of a former holder last.
        let slot = self.table.slot(at);
        let mut others = base.gossip.other_holders(&base.cx, &base.members, at);
        others.retain(|other| *other != taker);
        if let [holder] = others[..]
            && slot.last_holder != Some(base.cx.hash_of(holder))
        {
            return self.reason_to_leave(base, at, base.cx.hash_of(holder));
        }

        let Some(holder) = slot.last_holder.filter(|holder| *holder != base.cx.hash_of(taker)) else {
            return Reason::Home;
        };
        // A peer may report its takeover before this node's own placement has decided the move.
        self.known_cause(at).unwrap_or_else(|| self.reason_to_leave(base, at, holder))
    }

    /// Returns why an item leaves this server, to which it is no longer assigned.
    pub(crate) fn departure_cause(&self, base: &LowerLayers, at: ItemRef) -> Reason {
        if !base.members.has_quorum {
            return Reason::Isolated;
        }

        let is_replica = base.cx.config.systems[at.system].kind == SystemKind::Replicate;
        match self.reason_to_leave(base, at, base.cx.own_hash()) {
            // A replica goes to no other server.
            Reason::Failback | Reason::Failover if is_replica => Reason::Home,
            reason => reason,
        }
    }

    /// Returns what keeps an item from staying on `holder`. The first reason that applies counts.
    pub(crate) fn reason_to_leave(&self, base: &LowerLayers, at: ItemRef, holder: ServerHash) -> Reason {
        let LowerLayers { cx, members, gossip, .. } = base;
        // A server that is no longer in the config has left the cluster.
        let Some(server) = cx.server_with(holder) else { return Reason::Leave };

        if is_down(base, holder) {
            Reason::Failover
        } else if members.view.get(server).life == Liveness::Left || gossip.is_departing(cx, members, server)
        {
            Reason::Leave
        } else if gossip.is_drained(cx, server) {
            Reason::Drain
        } else if gossip.is_inactive(members, server) {
            Reason::Inactive
        } else if let Some(reason) = self.unhealthy_reason(base, at, server) {
            reason
        } else if self.is_given_up(base, at, server) {
            Reason::HookFailed
        } else if self.assignment.has_been_away(base, at, server)
            || members.is_near_verdict(cx, server, cx.now)
        {
            // The successor's facts may overtake the verdict.
            Reason::Failover
        } else if self.has_lost_item_by_restart(base, at, server) {
            Reason::Failover
        } else if self.fitness.fault_on(base, &self.table, server, at) == Some(FaultKind::Returning) {
            Reason::Unusable
        } else {
            // Nothing is wrong with the holder, so another server has the better claim: the item's
            // home is back, or it has a new home.
            Reason::Failback
        }
    }

    /// Returns whether an item is kept from a server by its link or by its checks; none if it is
    /// not unhealthy there.
    pub(crate) fn unhealthy_reason(&self, base: &LowerLayers, at: ItemRef, server: usize) -> Option<Reason> {
        if self.fitness.fitness_on(base, server, at) != Fitness::Unhealthy {
            return None;
        }

        Some(match self.fitness.fault_on(base, &self.table, server, at) {
            Some(FaultKind::NoQuorum) => Reason::Failover,
            Some(FaultKind::Unusable) => Reason::Unusable,
            Some(FaultKind::Hooks | FaultKind::Missing) => Reason::HookFailed,
            _ if base.cx.has_health_check(at) => Reason::HealthCheck,
            _ => Reason::Unusable,
        })
    }

    /// Returns whether a former holder is without the item, and its checks have yet to decide.
    fn has_lost_item_by_restart(&self, base: &LowerLayers, at: ItemRef, server: usize) -> bool {
        self.fitness.fault_on(base, &self.table, server, at) == Some(FaultKind::Pending)
            && self.table.state_on(base, server, at) == ItemState::Standby
    }

    /// Returns whether a server has given an item up, or is stopping it for that reason.
    fn is_given_up(&self, base: &LowerLayers, at: ItemRef, server: usize) -> bool {
        let fault = || self.fitness.fault_on(base, &self.table, server, at);
        match self.table.state_on(base, server, at) {
            // A link fault makes an item `Failing` too, and its end may be published first.
            ItemState::Failing => fault() != Some(FaultKind::Returning),
            ItemState::Releasing => fault() == Some(FaultKind::Missing),
            _ => false,
        }
    }

    /// Returns why an item leaves the state `Failing`: that which has failed works again.
    pub(crate) fn recovery_cause(&self, at: ItemRef) -> Reason {
        match self.table.item(at).failing_reason {
            Reason::HookFailed => Reason::HookDone,
            reason => reason,
        }
    }
}

impl Assignment {
    /// Returns whether a server loses an item to one that is not the item's home, because it is in
    /// its hold-down: it has crashed and restarted, or was declared down and is back.
    fn has_been_away(&self, base: &LowerLayers, at: ItemRef, server: usize) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let goes_home = self.home(at).is_some_and(|home| self.holders(at).contains(&home));
        !goes_home && members.hold_down_end(cx, server, cx.now) > cx.now
    }
}

fn is_down(base: &LowerLayers, server: ServerHash) -> bool {
    base.cx.server_with(server).is_some_and(|server| base.members.view.get(server).life == Liveness::Down)
}
