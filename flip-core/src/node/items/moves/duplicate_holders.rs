//! Settles which server keeps a sharded item (one that should have a single holder) while several
//! servers hold it. That is normal for a moment in a planned move. It lasts if the holders run
//! different configs ([`super::config_skew`]).
//!
//! Each holder decides for itself, in the item's step, from what the other holders (its *rivals*)
//! have published. A holder *wants* the item if its own placement puts the item on it. The delays
//! differ, so that the holders do not all release the item at once:
//!
//! ```text
//!  wants the item   has the lowest id   releases it after
//!  no               no                  1 × CONFIG_SKEW_DELAY
//!  no               yes                 2 × CONFIG_SKEW_DELAY
//!  yes              no                  3 × CONFIG_SKEW_DELAY
//!  yes              yes                 never
//! ```

use crate::base::event::{Event, ItemState};
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits::CONFIG_SKEW_DELAY;
use crate::base::time::Time;
use crate::config::{SystemKind, is_user_defined};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// The consequence for an item on this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DuplicateResolution {
    /// The item stays, at least for now.
    Keep,
    /// This server has to release the item.
    Yield,
}

/// The way in which this server treats an item that other servers hold too.
#[derive(Clone, Debug, PartialEq, Eq)]
enum DuplicateHolderOutcome {
    /// None of the other holders answers this node, so it cannot tell yet.
    Undecided,
    /// One of the `rivals` may release the item before `until`.
    Wait { until: Time, rivals: Vec<usize> },
    /// This server has to release it.
    Yield,
}

impl Items {
    /// Records that another server reports that it has an item that is here, as in every planned
    /// move.
    pub(crate) fn note_duplicate_holder(&mut self, base: &LowerLayers, id: ItemId) {
        let Some(at) = base.cx.find_item(id) else { return };
        if base.cx.config.systems[at.system].kind != SystemKind::Shard
            || self.table.local_state(at) != ItemState::Active
        {
            return;
        }

        self.table.schedule(at);
        let item = self.table.item_mut(at);
        item.holding.duplicate_holder.get_or_insert_default();

        // A rival that became active after this node's `alive` hook began may have drawn the item
        // away from this host, for example at a cloud provider. The former holder in a planned move
        // has not, because it was active earlier.
        let alive_started_at = item.hooks.alive_started_at;
        item.holding.maybe_displaced |= base.other_reporters(at).any(|server| {
            let published = base.gossip.published_state(&base.members, server, id);
            matches!(published, Some((ItemState::Active, since)) if Some(since) > alive_started_at)
        });
    }

    /// Records the items here that a server reports to hold too, after it has sent its whole list.
    pub(crate) fn note_duplicates_on(&mut self, base: &LowerLayers, server: usize) {
        for (id, (state, _)) in &base.gossip.facts.of(server).held {
            if *state == ItemState::Active {
                self.note_duplicate_holder(base, *id);
            }
        }
    }

    /// Settles which server keeps an item that others have too.
    ///
    /// A rival's `alive` script may have redirected the item to that rival, for example at a cloud
    /// provider (`maybe_displaced`). So once this server is the only holder again, its own `alive`
    /// script is scheduled to run again.
    pub(crate) fn resolve_duplicate_holders(
        &mut self,
        base: &mut LowerLayers,
        at: ItemRef,
    ) -> DuplicateResolution {
        let now = base.cx.now;
        let Some(outcome) = self.duplicate_holder_outcome(base, at) else {
            let item = self.table.item_mut(at);
            item.holding.duplicate_holder = None;
            if std::mem::take(&mut item.holding.maybe_displaced) {
                item.drift.must_rerun_alive |= is_user_defined(&base.cx.config.systems[at.system].alive);
                base.cx.event(Event::Kept { item: at });
            }
            return DuplicateResolution::Keep;
        };

        let duplicate = self.table.item_mut(at).holding.duplicate_holder.get_or_insert_default();
        match outcome {
            DuplicateHolderOutcome::Undecided => {
                // The delay counts only while a rival answers, so it starts anew. The record itself
                // stays, because a silent rival may be heard again and still have the item.
                duplicate.heard_since = None;
                DuplicateResolution::Keep
            }
            DuplicateHolderOutcome::Wait { until, rivals } => {
                duplicate.heard_since.get_or_insert(now);
                // The delay is over, and this server does not have to yield. A rival may run
                // another config without this node knowing, so a ping asks each rival for its
                // config.
                if now >= until {
                    for server in rivals {
                        base.members.probe_config(&mut base.cx, server);
                    }
                }
                base.cx.timers.set_earlier(NodeTimer::Item(at), until.max(now + CONFIG_SKEW_DELAY));
                DuplicateResolution::Keep
            }
            DuplicateHolderOutcome::Yield => {
                duplicate.heard_since.get_or_insert(now);
                DuplicateResolution::Yield
            }
        }
    }

    /// Decides what becomes of an item that other servers have too, by the table in the module's
    /// documentation; none if there are no such servers.
    fn duplicate_holder_outcome(&self, base: &LowerLayers, at: ItemRef) -> Option<DuplicateHolderOutcome> {
        let holding = &self.table.item(at).holding;
        let duplicate = holding.duplicate_holder?;
        let id = base.cx.item_id(at);
        let (rivals, silent_rivals): (Vec<_>, Vec<_>) = base
            .other_reporters(at)
            .filter(|server| base.gossip.is_active_on(&base.members, *server, id))
            .partition(|server| base.members.is_responsive(*server));
        if rivals.is_empty() {
            return (!silent_rivals.is_empty()).then_some(DuplicateHolderOutcome::Undecided);
        }

        let wants_item = self.assignment.is_assigned_here(base, at);
        // If this node wants the item, rivals with the same config do not count: they cease to want
        // it once they know the same facts.
        let lowest_rival = rivals
            .iter()
            .filter(|server| !wants_item || base.members.has_other_config(**server))
            .map(|server| base.cx.config.servers[*server].short)
            .min();
        let has_lowest_id = lowest_rival.is_none_or(|other| base.cx.config.my().short < other);
        let delay_factor = match (wants_item, has_lowest_id) {
            (false, false) => 1,
            (false, true) => 2,
            (true, false) => 3,
            // This node never yields. After this delay it asks the rivals for their configs,
            // because one of them may not have advertised a different one yet.
            (true, true) => 4,
        };

        // The delay begins when a rival was first heard, or when the item was assigned elsewhere if
        // that is later. So a planned move that has just begun gets the whole delay.
        let heard_since = duplicate.heard_since.unwrap_or(base.cx.now);
        let since = heard_since.max(holding.assigned_elsewhere_since.unwrap_or(heard_since));
        let until = since + CONFIG_SKEW_DELAY * delay_factor;

        let may_yield = lowest_rival.is_some() && !(wants_item && has_lowest_id);
        if may_yield && base.cx.now >= until {
            return Some(DuplicateHolderOutcome::Yield);
        }
        Some(DuplicateHolderOutcome::Wait { until, rivals })
    }
}
