//! Reconciles items with what the driver observes on the host. A difference that flip has not
//! caused is called *drift*:
//!
//! - A *missing* item is active here, but gone from the host. It is brought up again.
//! - A *stray* item is in standby here, but present on the host. It is taken down, or acquired
//!   properly if it is assigned here.
//! - A *leftover* is from an earlier generation of this daemon. It is *adopted*: it counts as
//!   active until its rightful holder is known, so that a restart interrupts nothing.
//! - In a *conflict*, a host outside of the cluster uses the item's address.
//!
//! The driver reports to `Items::on_observed`, which mostly sets flags. The item loop then acts on
//! them: it takes a stray item down, and calls `Items::repair` for an active one.

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// A report of whether an item is on this host.
#[derive(Clone, Copy)]
struct PresenceReport {
    present: bool,
    /// True if an item that is found at the start may become active without a hook.
    may_adopt: bool,
}

impl Items {
    /// Handles the kernel's report of whether an item is on this host.
    pub(crate) fn on_observed(&mut self, base: &mut LowerLayers, at: ItemRef, present: bool) {
        // With `via`, a script tells a cloud provider to route the address here. The item then has
        // two parts: the address, and the route. The report may be about the route alone, and
        // adopting the item would then add the address.
        let may_adopt =
            base.cx.config.systems.get(at.system).is_some_and(|system| system.hooks.via.is_none());
        self.record_presence(base, at, PresenceReport { present, may_adopt });
    }

    /// Adopts the items that an earlier generation of this daemon left on this host. They stay
    /// until their holder is known, except for those that need a lease.
    ///
    /// # Panics
    /// After the first input.
    pub(crate) fn adopt_leftovers(&mut self, base: &mut LowerLayers, items: &[ItemRef]) {
        assert!(
            !self.table.is_startup_done && self.table.hooks.next_id() == 1,
            "leftovers must be adopted before the first input"
        );
        for at in items {
            self.record_presence(base, *at, PresenceReport { present: true, may_adopt: true });
        }
    }

    /// Records whether an item is on the host.
    fn record_presence(&mut self, base: &mut LowerLayers, at: ItemRef, report: PresenceReport) {
        let PresenceReport { present, may_adopt } = report;
        if !base.cx.config.has_item(at) {
            return;
        }
        self.table.schedule(at);

        let state = self.table.item(at).state;
        if self.table.item(at).hooks.running.is_some() {
            // A running hook may change whether the item is present, so the report is ignored. The
            // exception is an active item, which is meant to be present throughout.
            if state == ItemState::Active {
                self.table.item_mut(at).holding.missing = !present;
            }
            return;
        }

        // The start lasts until this node has had a quorum for the first time.
        let is_starting = !base.members.ever_had_quorum;
        match (state, present) {
            // The config says to leave alone what is found at the start.
            (ItemState::Standby, true)
                if is_starting && !base.cx.config.systems[at.system].hooks.remove_on_start => {}
            (ItemState::Standby, true) if self.copies.defers_leftover(base.cx.item_id(at)) => {}
            (ItemState::Standby, true) if is_starting && may_adopt && !base.needs_lease(at) => {
                // An earlier generation of this daemon left it. It stays until its holder is known.
                self.set_state(base, at, ItemState::Active, Reason::Adopted);
                self.table.item_mut(at).drift.must_rerun_alive = true;
            }
            (ItemState::Standby, true) => {
                let times = self.count_drift(at, base.cx.now);
                base.cx.event(Event::Drift { item: at, present, times });
                self.table.item_mut(at).drift.stray = true;
            }
            (ItemState::Standby, false) => self.table.item_mut(at).drift.stray = false,
            (ItemState::Active, _) => {
                self.table.item_mut(at).holding.missing = !present;
            }
            _ => {}
        }
    }

    /// Restarts an active item, brings a missing one up again, or runs an `alive` hook that is due.
    ///
    /// A missing item is released instead if another server reports that it holds the item, even if
    /// that server is about to fall silent. It has taken the item while this node was away.
    pub(crate) fn repair(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if let Some(restart) = self.table.item(at).hooks.restart {
            self.begin_restart(base, at, restart);
            return;
        }

        let is_paused =
            base.cx.config.systems[at.system].skips_repair_when_paused() && base.cx.config.is_paused(at);
        if self.table.item(at).holding.missing && !is_paused {
            self.repair_missing(base, at);
            return;
        }

        let item = self.table.item_mut(at);
        if std::mem::take(&mut item.drift.must_rerun_alive) {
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

    /// Handles an active item that is gone from the host. The item is released if its lease is lost
    /// or another server holds it, and is brought up again otherwise.
    fn repair_missing(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if base.needs_lease(at)
            && !base.leases.lease_allows_acquiring(&base.cx, &base.members, at, base.cx.now)
        {
            self.start_transition(base, at, HookAction::Down, Reason::LeaseLost);
            return;
        }
        if let Some(until) = base.members.announcements_suppressed_until(&base.cx, base.cx.now) {
            // This process was just paused. The address may have expired meanwhile and be on
            // another server, so the repair waits for news from the peers.
            base.cx.timers.set_earlier(NodeTimer::Item(at), until);
            return;
        }

        let holding = &mut self.table.item_mut(at).holding;
        holding.missing = false;
        // This flag asks for a probe of whether another tool, which had the item on this host too,
        // has moved it away. That probe is only for an item that is still here.
        holding.had_external_copy = false;
        let times = self.count_drift(at, base.cx.now);
        base.cx.event(Event::Drift { item: at, present: false, times });

        let is_elsewhere = base.gossip.other_holder(&base.cx, &base.members, at).is_some();
        let action = if is_elsewhere { HookAction::Down } else { HookAction::Alive };
        self.start_transition(base, at, action, Reason::Drift);
    }

    /// Counts a change of an item by something other than flip. Returns the number of such changes
    /// in a row.
    pub(crate) fn count_drift(&mut self, at: ItemRef, now: Time) -> u32 {
        let drift = &mut self.table.item_mut(at).drift;
        let is_in_a_row = now.since(drift.last_at) < limits::DRIFT_WINDOW;
        drift.count = if is_in_a_row { drift.count.saturating_add(1) } else { 1 };
        drift.last_at = now;
        drift.count
    }

    /// Handles a conflict: a host outside of the cluster uses an item that is here. If the config
    /// says to give it up, the item becomes `Failing` here, as after repeated failures of a hook.
    /// The server that takes it probes for that host first.
    pub(crate) fn on_conflict(&mut self, base: &mut LowerLayers, at: ItemRef, with: String, give_up: bool) {
        if !base.cx.config.has_item(at) || self.table.item(at).state != ItemState::Active {
            return;
        }
        base.cx.event(Event::Conflict { item: at, with: with.clone(), give_up });

        let item = self.table.item_mut(at);
        // `give_up` is true with `"conflict": "release"`.
        if !give_up {
            // The item stays. An earlier confirmation that this server answers for the address no
            // longer holds, because the other host may answer too.
            item.announcement.invalidate_confirmation();
            return;
        }
        if item.hooks.running.is_some() {
            // The item is active, so the running hook only announces it. Nothing is lost by
            // waiting for that hook, because the driver reports the conflict again.
            return;
        }

        item.hooks.error = Some(format!("address is also in use by {with}, which is not in the cluster"));
        item.hooks.giving_up = true;
        self.start_transition(base, at, HookAction::Down, Reason::Conflict);
    }
}
