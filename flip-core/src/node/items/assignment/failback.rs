//! Items that do not return to their home by themselves (the setting `failback`).
//!
//! The server that has taken such a *sticky* item records in the catalog that the item stays there.
//! All servers then place the item on that server, its *stay*, even after a restart. The timer
//! `NodeTimer::Stay` calls `Items::collect_stay_updates`, and the node writes the result to the
//! catalog.
//!
//! ```text
//!             its home fails                 this server holds it
//!  at home ───────────────────▶ elsewhere ──────────────────────────▶ stays here
//!     ▲                                                                  │
//!     └──────────────────────────────────────────────────────────────────┘
//!        this server fails and its home takes it, an operator runs `flip move ITEM home`,
//!        or its home has been fit to hold it for the time of `failback`
//! ```

#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{Failback, ItemProperty, SystemKind};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;

/// Delay before a catalog write, so that items that arrive together are recorded in one edit.
const STAY_BATCH_DELAY: Duration = Duration::from_millis(20);

/// Delay before retrying a write that had no effect, because the disk was full or another server
/// recorded something else.
const STAY_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// An item, and the server where it stays from now on; none if it is at home.
pub(crate) type StayUpdate = (ItemRef, Option<usize>);

impl Items {
    /// Schedules a check of which items stay here, because items may have moved.
    pub(crate) fn schedule_stay_check(&self, base: &mut LowerLayers) {
        if self.sticky_items(base).next().is_some() {
            base.cx.timers.set_earlier(NodeTimer::Stay, base.cx.now + STAY_BATCH_DELAY);
        }
    }

    /// Schedules the same check for an item that has come here. It looks at no other item, because
    /// many may come at once.
    pub(crate) fn schedule_stay_check_for(&self, base: &mut LowerLayers, at: ItemRef) {
        if self.assignment.is_sticky(base, at) {
            base.cx.timers.set_earlier(NodeTimer::Stay, base.cx.now + STAY_BATCH_DELAY);
        }
    }

    /// Returns the items that do not return to their home by themselves.
    pub(crate) fn sticky_items(&self, base: &LowerLayers) -> impl Iterator<Item = ItemRef> {
        base.cx.config.items_with(ItemProperty::Sticky).filter(|at| self.assignment.is_sticky(base, *at))
    }

    /// Returns the items here whose stay in the catalog has to change, and sets the timer for the
    /// next check.
    pub(crate) fn collect_stay_updates(&mut self, base: &mut LowerLayers) -> Vec<StayUpdate> {
        if !base.members.has_quorum || base.members.leaving.is_some() || base.members.is_removed() {
            return Vec::new();
        }

        let me = base.cx.config.me;
        let now = base.cx.now;
        let here: Vec<_> = self.sticky_items(base).filter(|at| self.has_arrived(base, *at)).collect();
        let live = base.members.live_servers(&base.cx);
        // Only the entries that still apply are put back, so the failback delay begins anew after
        // each time that the home was not eligible.
        let previous_eligible_since = std::mem::take(&mut self.assignment.home_eligible_since);

        let mut updates = Vec::new();
        let mut recheck_times = Vec::new();
        for at in here {
            if base.gossip.other_holder(&base.cx, &base.members, at).is_some() {
                // In a planned move, the former holder releases the item a moment later.
                recheck_times.push(now + limits::BROADCAST_RETRANSMIT_INTERVAL);
                continue;
            }

            let Some(home) = self.assignment.home(at) else { continue };
            let spec = base.cx.config.item_at(at);
            let mut stay = (home != me).then_some(me);
            if stay.is_some()
                && let Failback::After(delay) = spec.policy.failback
                && self.eligibility_rules(base, at.system, &live, now).eligible(at.item)[home]
            {
                let since = previous_eligible_since.get(&spec.id).copied().unwrap_or(now);
                self.assignment.home_eligible_since.insert(spec.id, since);
                if now.since(since) >= delay {
                    stay = None;
                } else {
                    recheck_times.push(since + delay);
                }
            }

            if stay != spec.stay {
                updates.push((at, stay));
            }
        }

        if !updates.is_empty() {
            recheck_times.push(now + STAY_RETRY_INTERVAL);
        }
        if let Some(next) = recheck_times.into_iter().min() {
            base.cx.timers.set_earlier(NodeTimer::Stay, next);
        }
        updates
    }

    /// Returns whether an item is here and belongs here.
    fn has_arrived(&self, base: &LowerLayers, at: ItemRef) -> bool {
        Self::counts_as_arrival(base, at, self.table.local_state(at))
            && *self.assignment.assigned_holders(base, at) == [base.cx.config.me]
    }

    pub(crate) fn counts_as_arrival(base: &LowerLayers, at: ItemRef, state: ItemState) -> bool {
        let system = &base.cx.config.systems[at.system];
        state == ItemState::Active || (state == ItemState::Acquiring && system.arrives_when_starting())
    }
}

impl Assignment {
    fn is_sticky(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let system = &base.cx.config.systems[at.system];
        let item = &system.items[at.item];
        system.kind == SystemKind::Shard && item.policy.failback != Failback::Auto && !item.retired
    }

    /// Returns whether placement puts an item on the server where it stays.
    fn is_at_recorded_stay(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let stay = base.cx.config.item_at(at).stay;
        stay.is_some_and(|server| *self.assigned_holders(base, at) == [server])
    }

    /// Returns whether an item belongs to a server that is not its home and will stay there, but
    /// the catalog does not say so yet. Until then, its home would get it back.
    pub(crate) fn has_unrecorded_stay(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.is_sticky(base, at)
            && !self.is_at_recorded_stay(base, at)
            && self.assigned_holders(base, at).iter().any(|holder| Some(*holder) != self.home(at))
    }

    /// Returns how much longer an item stays here before it goes home; none if time does not decide
    /// that.
    pub(crate) fn failback_remaining(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<Duration> {
        let Failback::After(time) = base.cx.config.item_at(at).policy.failback else { return None };
        Some((*self.home_eligible_since.get(&base.cx.item_id(at))? + time).since(now))
    }
}
