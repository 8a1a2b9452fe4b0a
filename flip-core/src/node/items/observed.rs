//! Reconciles items with what the host reports: missing items, strays (present but not wanted),
//! leftovers of an earlier run, and address conflicts.

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::System;
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

impl Items {
    /// Repairs an item that should be here, if necessary. If it is missing while another server
    /// reports that it holds it, that server took it while this node was away: then it is released
    /// instead, even if that server is about to fall silent.
    pub(crate) fn repair(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if self.table.at(at).holding.missing
            && base.needs_lease(at)
            && !base.leases.may_take(&base.cx, &base.members, at, base.cx.now)
        {
            return self.start_transition(base, at, HookAction::Down, Reason::LeaseLost);
        }
        if self.table.at(at).holding.missing
            && let Some(until) = base.members.announcements_suppressed_until(&base.cx, base.cx.now)
        {
            // It may have expired while this node was stopped, and be on another server.
            base.cx.timers.set_earlier(NodeTimer::Item(at), until);
            return;
        }
        let item = self.table.at_mut(at);
        if std::mem::take(&mut item.holding.missing) {
            item.holding.had_host_copy = false;
            let times = self.count_drift(at, base.cx.now);
            base.cx.event(Event::Drift { item: at, present: false, times });
            let elsewhere = base.gossip.other_holder(&base.cx, &base.members, at).is_some();
            let action = if elsewhere { HookAction::Down } else { HookAction::Alive };
            self.start_transition(base, at, action, Reason::Drift);
        } else if std::mem::take(&mut item.drift.adopted) {
            // Its lifetime and its announcements come from an earlier generation, and its holder is
            // not known yet.
            item.announcement.due = true;
            // The script under `via` is not called for an address that may belong elsewhere.
            item.monitor.is_contested |= base.cx.config.systems[at.system].hooks.via.is_some();
            self.call_hook(base, at, HookAction::Alive, Reason::Adopted);
        }
    }

    /// Counts a change of an item by something other than flip. Returns the number of such changes
    /// in a row.
    pub(crate) fn count_drift(&mut self, at: ItemRef, now: Time) -> u32 {
        let (times, last) = &mut self.table.at_mut(at).drift.drifts;
        *times = if now.since(*last) < limits::DRIFT_WINDOW { times.saturating_add(1) } else { 1 };
        *last = now;
        *times
    }

    /// Handles a conflict: a host outside of the cluster uses an item that is here. If the config
    /// says to give it up, the item becomes `Failing` here, as after repeated failures of a hook.
    /// The server that takes it probes for that host first.
    pub(crate) fn on_conflict(&mut self, base: &mut LowerLayers, at: ItemRef, with: String, give_up: bool) {
        if !base.cx.config.has_item(at) || self.table.at(at).state != ItemState::Active {
            return;
        }
        base.cx.event(Event::Conflict { item: at, with: with.clone(), give_up });
        let item = self.table.at_mut(at);
        if !give_up {
            item.announcement.invalidate_confirmation();
            return;
        }
        if item.hooks.running.is_some() {
            // It is only being announced, and the driver reports the conflict again.
            return;
        }
        item.hooks.error = Some(format!("address is also in use by {with}, which is not in the cluster"));
        item.hooks.exhausted = true;
        self.start_transition(base, at, HookAction::Down, Reason::Conflict);
    }

    /// Repairs or announces an item that stays here, if necessary.
    pub(crate) fn maintain(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.repair(base, at);
        // An earlier generation left it here, and another server may have taken it since.
        let left_here = !self.table.at(at).decided;
        let mut silent_until = base.members.announcements_suppressed_until(&base.cx, base.cx.now);
        if silent_until.is_none() && left_here {
            silent_until = base.members.startup_until(&base.cx, base.cx.now);
        }
        let has_neighbours = self.no_arp_link(base, at).is_none();
        let item = self.table.at_mut(at);
        let may_announce = silent_until.is_none()
            && item.hooks.running.is_none()
            && item.announcement.not_before.is_none_or(|at| at <= base.cx.now);
        item.announcement.due |= std::mem::take(&mut item.announcement.stopped);
        item.announcement.due &= has_neighbours;
        let waits_until = silent_until.max(item.announcement.not_before);
        if let Some(until) = waits_until.filter(|until| item.announcement.due && *until > base.cx.now) {
            base.cx.timers.set_earlier(NodeTimer::Item(at), until);
        }
        if may_announce && self.table.at(at).announcement.due && self.table.queue.may_announce(at) {
            self.table.at_mut(at).announcement.due = false;
            base.cx.event(Event::Reannounced { item: at });
            self.call_hook(base, at, HookAction::Announce, Reason::HookDone);
        }
    }

    /// Handles the kernel's report of whether an item is on this host.
    pub(crate) fn on_observed(&mut self, base: &mut LowerLayers, at: ItemRef, present: bool) {
        // Under `via`, the script may have found its part alone. Adoption would add the address.
        let is_whole = base.cx.config.systems.get(at.system).is_some_and(|system| system.hooks.via.is_none());
        self.record_presence(base, at, present, is_whole);
    }

    fn record_presence(&mut self, base: &mut LowerLayers, at: ItemRef, present: bool, may_adopt: bool) {
        if !base.cx.config.has_item(at) {
            return;
        }
        self.table.schedule(at);
        let state = self.table.at(at).state;
        if self.table.at(at).hooks.running.is_some() {
            // An announcement does not change whether the item is here; other hooks do.
            if state == ItemState::Active {
                self.table.at_mut(at).holding.missing = !present;
            }
            return;
        }
        match (state, present) {
            (ItemState::Standby, true)
                if !base.members.ever_had_quorum
                    && !base.cx.config.systems[at.system].hooks.remove_on_start => {}
            (ItemState::Standby, true)
                if may_adopt && !base.members.ever_had_quorum && !base.needs_lease(at) =>
            {
                // An earlier generation of this daemon left it. It stays until its holder is known.
                self.set_state(base, at, ItemState::Active, Reason::Adopted);
                self.table.at_mut(at).drift.adopted = true;
            }
            (ItemState::Standby, true) => {
                let times = self.count_drift(at, base.cx.now);
                base.cx.event(Event::Drift { item: at, present, times });
                self.table.at_mut(at).drift.stray = true;
            }
            (ItemState::Standby, false) => self.table.at_mut(at).drift.stray = false,
            (ItemState::Active, _) => {
                self.table.at_mut(at).holding.missing = !present;
            }
            _ => {}
        }
    }

    /// Adopts the items that an earlier generation of this daemon left on this host. They stay
    /// until their holder is known, except for those that need a lease.
    ///
    /// # Panics
    /// After the first input.
    pub(crate) fn adopt_leftovers(&mut self, base: &mut LowerLayers, items: &[ItemRef]) {
        assert!(
            !self.table.placed && self.table.next_hook_id == 1,
            "leftovers must be adopted before the first input"
        );
        for at in items {
            self.record_presence(base, *at, true, true);
        }
    }

    /// Announces an item again if it is here.
    pub(crate) fn reannounce(&mut self, base: &LowerLayers, id: ItemId) {
        if let Some(at) = base.cx.find_item(id) {
            self.schedule_announcement(base, at);
        }
    }

    fn schedule_announcement(&mut self, base: &LowerLayers, at: ItemRef) {
        if self.table.at(at).state == ItemState::Active && !base.cx.config.systems[at.system].is_embedded() {
            self.table.at_mut(at).announcement.due = true;
            self.table.schedule(at);
        }
    }

    /// Announces all items that are here again.
    pub(crate) fn reannounce_all(&mut self, base: &LowerLayers) {
        if base.cx.config.systems.iter().all(System::is_embedded) {
            return;
        }
        for at in self.table.not_in_standby.clone() {
            self.schedule_announcement(base, at);
        }
    }
}
