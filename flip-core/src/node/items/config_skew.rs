//! Config skew: servers run different configs, and so may disagree on where an item belongs. Skew is
//! brief while a change spreads, and lasts while a server lacks a script or has not reloaded its file.
//!
//! With "a skewed server" for one whose config differs from this node's, the rules are:
//!
//! ```text
//!  assigned here, held by a skewed server    ─▶ stays there, unless that server must release all items
//!  held here, assigned to a skewed server    ─▶ stays here
//!  assigned to a skewed server, and unheld   ─▶ "stranded": after a delay, another server inherits it
//!  held both here and by a skewed server     ─▶ one releases it, preferably one it is not assigned to
//! ```
//!
//! Each ping and pong contains a digest of its sender's config. So the pong that proves that a
//! holder is alive also identifies its config.

use crate::base::event::{Event, ItemState};
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits::CONFIG_SKEW_DELAY;
use crate::base::time::Time;
use crate::config::{SystemKind, is_user_defined};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

fn inheritance_start(cx: &Ctx) -> Time {
    if cx.is_large_cluster() { cx.config_changed_at + CONFIG_SKEW_DELAY } else { Time::ZERO }
}

impl Items {
    /// Returns whether an item belongs only to servers with another config, which may never take
    /// it.
    pub(crate) fn is_stranded_by_skew(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let is_skewed = |server: &usize| base.members.has_other_config(*server);
        !base.members.all_have_this_config()
            && base.cx.config.systems[at.system].kind == SystemKind::Shard
            && !self.assigned_holders(base, at).is_empty()
            && self.assigned_holders(base, at).iter().all(is_skewed)
    }

    /// Returns whether this node may begin to inherit stranded items. While the config of a large cluster
    /// changes, most servers have another one, so nearly all items would look stranded to all of them.
    pub(crate) fn may_inherit(&self, base: &LowerLayers) -> bool {
        base.cx.now >= inheritance_start(&base.cx)
    }

    /// Schedules the look at the stranded items that [`Self::may_inherit`] has put off.
    pub(crate) fn schedule_inheritance(&self, base: &mut LowerLayers) {
        if !self.may_inherit(base) && !base.members.all_have_this_config() {
            base.cx.timers.set_earlier(NodeTimer::StepAll, inheritance_start(&base.cx));
        }
    }

    /// Returns whether another server has an item, and may keep it.
    pub(crate) fn is_held_by_another(&self, base: &LowerLayers, at: ItemRef) -> bool {
        base.other_reporters(at).any(|server| {
            let state = base.published_state(server, at);
            base.members.view.is_up(server)
                && (base.members.has_quorum || base.members.is_responsive(server))
                && matches!(state, Some(ItemState::Acquiring | ItemState::Active | ItemState::Releasing))
                && !base.gossip.must_release_all(&base.cx, &base.members, server)
        })
    }

    /// Returns whether an item is inherited by this server, because it belongs only to servers with
    /// another config and none has had it for a while. Servers with either config may come to that
    /// conclusion, so one side waits longer than the other.
    pub(crate) fn try_inherit(&mut self, base: &mut LowerLayers, at: ItemRef) -> bool {
        let since = *self.table.at_mut(at).acquisition.stranded_since.get_or_insert(base.cx.now);
        self.poll_successor_configs(base, at);

        let has_waited = |delays: u32| base.cx.now >= since + CONFIG_SKEW_DELAY * delays;
        let wins_tiebreak = || base.gossip.wins_config_tiebreak(&base.cx, &base.members);
        let is_due = has_waited(4) || has_waited(2) && wins_tiebreak();
        if !is_due {
            return false;
        }

        if !self.same_config_placement.contains_key(&at.system) {
            let mut usable = base.members.usable_servers(&base.cx, base.members.has_quorum);
            for (server, usable) in usable.iter_mut().enumerate() {
                *usable &= !base.members.has_other_config(server);
            }
            let placement = self.place_over(base, at.system, &usable);
            self.same_config_placement.insert(at.system, placement);
        }
        self.same_config_placement[&at.system][at.item].contains(&base.cx.config.me)
    }

    /// Asks the servers to which an item belongs for their config again. They report a change by
    /// themselves, but the report may be lost.
    pub(crate) fn poll_successor_configs(&mut self, base: &mut LowerLayers, at: ItemRef) {
        for server in self.assigned_holders(base, at).to_vec() {
            base.members.probe_config(&mut base.cx, server);
        }
        base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + CONFIG_SKEW_DELAY);
    }

    /// Records that another server reports that it has an item that is here, as in every planned
    /// move.
    pub(crate) fn note_duplicate_holder(&mut self, base: &LowerLayers, id: ItemId) {
        if let Some(at) = base.cx.find_item(id)
            && base.cx.config.systems[at.system].kind == SystemKind::Shard
            && self.item_state(at).0 == ItemState::Active
        {
            self.table.at_mut(at).holding.duplicate_holder.get_or_insert(None);
            self.table.schedule(at);
            // In a planned move, the former holder had it before the new one's hook began.
            let began = self.table.at(at).hooks.alive_started_at;
            let came_later = |server| {
                let published = base.gossip.published_state(&base.members, server, id);
                matches!(published, Some((ItemState::Active, since)) if Some(since) > began)
            };
            self.table.at_mut(at).holding.maybe_displaced |= base.other_reporters(at).any(came_later);
        }
    }

    /// Records the items here that a server reports to hold too, after it has sent its whole list.
    pub(crate) fn note_duplicates_on(&mut self, base: &LowerLayers, server: usize) {
        for (id, (state, _)) in &base.gossip.facts.of(server).held {
            if *state == ItemState::Active {
                self.note_duplicate_holder(base, *id);
            }
        }
    }

    /// Returns what becomes of an item that other servers have too; none if there are no such
    /// servers. The holders yield in this order, each group after a longer delay: those that do not
    /// want the item, the one with the lowest id last; then those that want it by different
    /// configs, except for the one with the lowest id.
    fn duplicate_holder_outcome(&self, base: &LowerLayers, at: ItemRef) -> Option<DuplicateHolderOutcome> {
        let since = self.table.at(at).holding.duplicate_holder?;
        let id = base.cx.item_id(at);
        let holds = |server: &usize| base.gossip.is_active_on(&base.members, *server, id);
        let (rivals, unheard): (Vec<_>, Vec<_>) =
            base.other_reporters(at).filter(holds).partition(|server| base.members.is_responsive(*server));
        if rivals.is_empty() {
            return (!unheard.is_empty()).then_some(DuplicateHolderOutcome::Undecided);
        }
        let wanted = self.assigned_holders(base, at).contains(&base.cx.config.me);
        // Among the servers with this config, only one wants the item once all know the same facts.
        let lowest_rival = rivals.iter().filter(|server| !wanted || base.members.has_other_config(**server));
        let lowest_rival = lowest_rival.map(|server| base.cx.config.servers[*server].short).min();
        let has_lowest_id = lowest_rival.is_none_or(|other| base.cx.config.my().short < other);
        let delay_factor = match (wanted, has_lowest_id) {
            (false, false) => 1,
            (false, true) => 2,
            (true, false) => 3,
            // A server that has another config may not have advertised it yet.
            (true, true) => 4,
        };
        // An item that belonged here until a moment ago may be on a planned move, so the pause
        // begins then.
        let since = since.unwrap_or(base.cx.now);
        let until = since.max(self.table.at(at).holding.unwanted_since.unwrap_or(since))
            + CONFIG_SKEW_DELAY * delay_factor;
        if lowest_rival.is_some() && !(wanted && has_lowest_id) && base.cx.now >= until {
            return Some(DuplicateHolderOutcome::Yield);
        }
        Some(DuplicateHolderOutcome::Wait { until, rivals })
    }

    /// Settles which server keeps an item that others have too. Returns true if this one has to
    /// release it. If it keeps the item, and another one's script may have taken it away from here,
    /// its own scripts run again.
    pub(crate) fn resolve_duplicate_holders(&mut self, base: &mut LowerLayers, at: ItemRef) -> bool {
        let now = base.cx.now;
        let outcome = self.duplicate_holder_outcome(base, at);
        let rival = &mut self.table.at_mut(at).holding.duplicate_holder;
        *rival = match outcome {
            None => None,
            // A silent server may be heard again, and then both have the item.
            Some(DuplicateHolderOutcome::Undecided) => Some(None),
            Some(DuplicateHolderOutcome::Wait { .. } | DuplicateHolderOutcome::Yield) => {
                Some(Some(rival.flatten().unwrap_or(now)))
            }
        };
        if outcome.is_none() && std::mem::take(&mut self.table.at_mut(at).holding.maybe_displaced) {
            self.table.at_mut(at).drift.adopted |= is_user_defined(&base.cx.config.systems[at.system].alive);
            base.cx.event(Event::Kept { item: at });
        }
        if let Some(DuplicateHolderOutcome::Wait { until, rivals }) = &outcome {
            if now >= *until {
                for server in rivals {
                    base.members.probe_config(&mut base.cx, *server);
                }
            }
            base.cx.timers.set_earlier(NodeTimer::Item(at), (*until).max(now + CONFIG_SKEW_DELAY));
        }
        outcome == Some(DuplicateHolderOutcome::Yield)
    }
}

/// What this server does with an item that other servers hold too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DuplicateHolderOutcome {
    /// They are not heard, or there is no quorum: nobody can tell yet.
    Undecided,
    /// One of them may release it until then.
    Wait { until: Time, rivals: Vec<usize> },
    /// This server has to release it.
    Yield,
}
