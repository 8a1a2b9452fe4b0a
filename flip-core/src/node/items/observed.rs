//! Items that are not as they should be: missing ones, strays, leftovers and conflicts.

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::Isolated;
use crate::io::HookAction;
use crate::node::channel::ctx::Timer;
use crate::node::items::Items;
use crate::node::items::base::Base;

impl Items {
    /// Repairs an item that should be here, if necessary. If it is missing while another server
    /// states that it holds it, that server took it while this node was away: then it is released
    /// instead, even if that server is about to fall silent.
    pub(crate) fn repair(&mut self, base: &mut Base, at: ItemRef) {
        let leased = || base.leases.may_take(&base.cx, &base.members, at, base.cx.now);
        if self.table.at(at).here.missing && base.cx.isolated(at) == Isolated::Drop && !leased() {
            return self.start(base, at, HookAction::Down, Reason::LeaseLost);
        }
        if self.table.at(at).here.missing
            && let Some(until) = base.members.silent_until(&base.cx, base.cx.now)
        {
            // It may have expired while this node was stopped, and be on another server.
            base.cx.timers.set_earlier(Timer::Item(at), until);
            return;
        }
        let item = self.table.at_mut(at);
        if std::mem::take(&mut item.here.missing) {
            item.here.beside = false;
            let times = self.drifted(at, base.cx.now);
            base.cx.event(Event::Drift { item: at, present: false, times });
            let elsewhere = base.gossip.other_holder(&base.cx, &base.members, at).is_some();
            let action = if elsewhere { HookAction::Down } else { HookAction::Alive };
            self.start(base, at, action, Reason::Drift);
        } else if std::mem::take(&mut item.found.adopted) {
            // Its lifetime and its announcements come from an earlier generation, and its holder is
            // not known yet.
            item.announcing.due = true;
            self.call(base, at, HookAction::Alive, Reason::Adopted);
        }
    }

    /// Counts a change of an item by something other than flip. Returns the number of such changes
    /// in a row.
    pub(crate) fn drifted(&mut self, at: ItemRef, now: Time) -> u32 {
        let (times, last) = &mut self.table.at_mut(at).found.drifts;
        *times = if now.since(*last) < limits::DRIFT_MEMORY { times.saturating_add(1) } else { 1 };
        *last = now;
        *times
    }

    /// Takes in a conflict: a host outside of the cluster uses an item that is here. If the config
    /// says to give it up, the item becomes `Failing` here, as after repeated failures of a hook.
    /// The server that takes it looks for that host first.
    pub(crate) fn on_conflict(&mut self, base: &mut Base, at: ItemRef, with: String, give_up: bool) {
        let known = base.cx.config.has_item(at);
        if !known || self.table.at(at).state != ItemState::Active {
            return;
        }
        base.cx.event(Event::Conflict { item: at, with: with.clone(), give_up });
        let item = self.table.at_mut(at);
        if !give_up {
            item.announcing.doubt();
            return;
        }
        if item.hooks.running.is_some() {
            // It is only being announced, and the driver reports the conflict again.
            return;
        }
        item.hooks.error = Some(format!("{with}, which is not in the cluster, uses it too"));
        item.hooks.exhausted = true;
        self.start(base, at, HookAction::Down, Reason::Conflict);
    }

    /// Repairs or announces an item that stays here, if necessary.
    pub(crate) fn stay(&mut self, base: &mut Base, at: ItemRef) {
        self.repair(base, at);
        // An earlier generation left it here, and another server may have taken it since.
        let left_here = !self.table.at(at).decided;
        let silent_until = base
            .members
            .silent_until(&base.cx, base.cx.now)
            .or_else(|| base.members.startup_until(&base.cx, base.cx.now).filter(|_| left_here));
        let is_heard = self.quiet_link(base, at).is_none();
        let item = self.table.at_mut(at);
        let may_announce = silent_until.is_none()
            && item.hooks.running.is_none()
            && item.announcing.not_before.is_none_or(|at| at <= base.cx.now);
        item.announcing.due |= std::mem::take(&mut item.announcing.stopped);
        item.announcing.due &= is_heard;
        let waits_until = silent_until.max(item.announcing.not_before);
        if let Some(until) = waits_until.filter(|until| item.announcing.due && *until > base.cx.now) {
            base.cx.timers.set_earlier(Timer::Item(at), until);
        }
        if may_announce && self.table.at(at).announcing.due && self.table.queue.may_announce(at) {
            self.table.at_mut(at).announcing.due = false;
            base.cx.event(Event::Reannounced { item: at });
            self.call(base, at, HookAction::Announce, Reason::HookDone);
        }
    }

    /// Takes in whether an item is on this host, as the kernel reports it.
    pub(crate) fn on_observed(&mut self, base: &mut Base, at: ItemRef, present: bool) {
        let known = base.cx.config.has_item(at);
        if !known {
            return;
        }
        self.table.look_at(at);
        let state = self.table.at(at).state;
        if self.table.at(at).hooks.running.is_some() {
            // An announcement does not change whether the item is here; other hooks do.
            if state == ItemState::Active {
                self.table.at_mut(at).here.missing = !present;
            }
            return;
        }
        match (state, present) {
            (ItemState::Standby, true)
                if !base.members.ever_had_quorum
                    && !base.cx.config.systems[at.system].hooks.remove_on_start => {}
            (ItemState::Standby, true)
                if !base.members.ever_had_quorum && base.cx.isolated(at) != Isolated::Drop =>
            {
                // An earlier generation of this daemon left it. It stays until its holder is known.
                self.change(base, at, ItemState::Active, Reason::Adopted);
                self.table.at_mut(at).found.adopted = true;
            }
            (ItemState::Standby, true) => {
                let times = self.drifted(at, base.cx.now);
                base.cx.event(Event::Drift { item: at, present, times });
                self.table.at_mut(at).found.stray = true;
            }
            (ItemState::Standby, false) => self.table.at_mut(at).found.stray = false,
            (ItemState::Active, _) => {
                self.table.at_mut(at).here.missing = !present;
            }
            _ => {}
        }
    }

    /// Takes in the items that an earlier generation of this daemon left on this host. They stay
    /// until their holder is known, except for those that need a lease.
    ///
    /// # Panics
    /// After the first input.
    pub(crate) fn leftovers(&mut self, base: &mut Base, items: &[ItemRef]) {
        assert!(!self.table.placed && self.table.next_hook == 1, "leftovers are told first");
        for at in items {
            self.on_observed(base, *at, true);
        }
    }

    /// Announces an item again if it is here.
    pub(crate) fn reannounce(&mut self, base: &Base, id: ItemId) {
        if let Some(at) = base.cx.find(id)
            && self.table.at(at).state == ItemState::Active
        {
            self.table.at_mut(at).announcing.due = true;
            self.table.look_at(at);
        }
    }

    /// Announces all items that are here again.
    pub(crate) fn reannounce_all(&mut self, base: &Base) {
        for at in 0..base.cx.row.len() {
            self.reannounce(base, base.cx.row.id(at));
        }
    }
}
