//! Reconciles items with what the driver observes on the host, and repeats their announcements
//! (gratuitous ARP or NDP). A difference that flip has not caused is called *drift*. The cases are:
//!
//! - A *missing* item is active here, but gone from the host. It is brought up again.
//! - A *stray* item is in standby here, but present on the host. Its next step takes it down, or
//!   takes it properly if it belongs here.
//! - A *leftover* is from an earlier run (*generation*) of this daemon. It is *adopted*: it counts
//!   as active until its rightful holder is known, so that a restart interrupts nothing.
//! - In a *conflict*, a host outside of the cluster uses the item's address.
//!
//! Most reports only set flags. The item's next step acts on them, through `Items::maintain`.
//! `via` names a script that tells a cloud provider about an address after flip has added it.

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
    /// Brings a missing item up again, or runs the `alive` hook of an adopted one.
    ///
    /// A missing item is released instead if another server reports that it holds the item, even if
    /// that server is about to fall silent. It has taken the item while this node was away.
    pub(crate) fn repair(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if self.table.at(at).holding.missing {
            self.repair_missing(base, at);
            return;
        }

        let item = self.table.at_mut(at);
        if std::mem::take(&mut item.drift.adopted) {
            // The hook below renews the address's lifetime, and an announcement follows. Both date
            // from an earlier generation, which left the item here while its rightful holder was
            // not known yet.
            item.announcement.due = true;
            // The script under `via` is not called for an address that may belong elsewhere.
            // The flag makes `observe` check the provider once this server is the sole holder.
            item.monitor.is_contested |= base.cx.config.systems[at.system].hooks.via.is_some();
            self.call_hook(base, at, HookAction::Alive, Reason::Adopted);
        }
    }

    fn repair_missing(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if base.needs_lease(at) && !base.leases.may_take(&base.cx, &base.members, at, base.cx.now) {
            self.start_transition(base, at, HookAction::Down, Reason::LeaseLost);
            return;
        }
        if let Some(until) = base.members.announcements_suppressed_until(&base.cx, base.cx.now) {
            // This process was just paused. The address may have expired meanwhile and be on
            // another server, so the repair waits for news from the peers.
            base.cx.timers.set_earlier(NodeTimer::Item(at), until);
            return;
        }

        let holding = &mut self.table.at_mut(at).holding;
        holding.missing = false;
        holding.had_host_copy = false;
        let times = self.count_drift(at, base.cx.now);
        base.cx.event(Event::Drift { item: at, present: false, times });

        let is_elsewhere = base.gossip.other_holder(&base.cx, &base.members, at).is_some();
        let action = if is_elsewhere { HookAction::Down } else { HookAction::Alive };
        self.start_transition(base, at, action, Reason::Drift);
    }

    /// Counts a change of an item by something other than flip. Returns the number of such changes
    /// in a row.
    pub(crate) fn count_drift(&mut self, at: ItemRef, now: Time) -> u32 {
        let drift = &mut self.table.at_mut(at).drift;
        let is_in_a_row = now.since(drift.last_at) < limits::DRIFT_WINDOW;
        drift.times = if is_in_a_row { drift.times.saturating_add(1) } else { 1 };
        drift.last_at = now;
        drift.times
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
        self.announce_if_due(base, at);
    }

    /// Starts the announcement of an item if one is due and allowed, or schedules it.
    fn announce_if_due(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let now = base.cx.now;
        let silent_until = self.silent_until(base, at);
        let has_neighbours = self.no_arp_link(base, at).is_none();

        // An item that stays here after all is announced again.
        let item = self.table.at_mut(at);
        let was_stopped = std::mem::take(&mut item.announcement.stopped);
        item.announcement.due = has_neighbours && (item.announcement.due || was_stopped);
        if !item.announcement.due {
            return;
        }

        let not_before = item.announcement.not_before;
        if let Some(until) = silent_until.max(not_before)
            && until > now
        {
            base.cx.timers.set_earlier(NodeTimer::Item(at), until);
        }

        let is_allowed =
            silent_until.is_none() && item.hooks.running.is_none() && not_before.is_none_or(|end| end <= now);
        if is_allowed && self.table.queue.may_announce(at) {
            self.table.at_mut(at).announcement.due = false;
            base.cx.event(Event::Reannounced { item: at });
            self.call_hook(base, at, HookAction::Announce, Reason::HookDone);
        }
    }

    /// Returns until when an item is not announced, because it may be on another server too.
    fn silent_until(&self, base: &LowerLayers, at: ItemRef) -> Option<Time> {
        let suppressed_until = base.members.announcements_suppressed_until(&base.cx, base.cx.now);
        if suppressed_until.is_some() || self.table.at(at).decided {
            return suppressed_until;
        }

        // An earlier generation left it here, and another server may have taken it since.
        base.members.startup_until(&base.cx, base.cx.now)
    }

    /// Handles the kernel's report of whether an item is on this host.
    pub(crate) fn on_observed(&mut self, base: &mut LowerLayers, at: ItemRef, present: bool) {
        // With `via`, an item has two parts: the address, and the provider's route. The report may
        // be about the route alone, and adopting the item would then add the address.
        let is_whole = base.cx.config.systems.get(at.system).is_some_and(|system| system.hooks.via.is_none());
        self.record_presence(base, at, present, is_whole);
    }

    /// Records whether an item is on the host. `may_adopt` allows a leftover to become active.
    fn record_presence(&mut self, base: &mut LowerLayers, at: ItemRef, present: bool, may_adopt: bool) {
        if !base.cx.config.has_item(at) {
            return;
        }
        self.table.schedule(at);

        let state = self.table.at(at).state;
        if self.table.at(at).hooks.running.is_some() {
            // A running hook may change whether the item is present, so the report is ignored. The
            // exception is an active item, which is meant to be present throughout.
            if state == ItemState::Active {
                self.table.at_mut(at).holding.missing = !present;
            }
            return;
        }

        let is_starting = !base.members.ever_had_quorum;
        match (state, present) {
            // The config says to leave alone what is found at the start.
            (ItemState::Standby, true)
                if is_starting && !base.cx.config.systems[at.system].hooks.remove_on_start => {}
            (ItemState::Standby, true) if is_starting && may_adopt && !base.needs_lease(at) => {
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
