//! Settles which server keeps a sharded item that several hold. That is normal for a moment in a
//! planned move. It lasts if the holders run different configs ([`super::config_skew`]).

use crate::base::event::{Event, ItemState};
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits::CONFIG_SKEW_DELAY;
use crate::base::time::Time;
use crate::config::{SystemKind, is_user_defined};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// The record that another server has an item which is here.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct DuplicateHolder {
    /// Since when such a server has been heard.
    heard_since: Option<Time>,
}

impl Items {
    /// Records that another server reports that it has an item that is here, as in every planned
    /// move.
    pub(crate) fn note_duplicate_holder(&mut self, base: &LowerLayers, id: ItemId) {
        let Some(at) = base.cx.find_item(id) else { return };
        if base.cx.config.systems[at.system].kind != SystemKind::Shard
            || self.item_state(at).0 != ItemState::Active
        {
            return;
        }

        self.table.schedule(at);
        let item = self.table.at_mut(at);
        item.holding.duplicate_holder.get_or_insert_default();

        // In a planned move, the former holder had it before the new one's hook began.
        let began = item.hooks.alive_started_at;
        item.holding.maybe_displaced |= base.other_reporters(at).any(|server| {
            let published = base.gossip.published_state(&base.members, server, id);
            matches!(published, Some((ItemState::Active, since)) if Some(since) > began)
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

    /// Returns what becomes of an item that other servers have too; none if there are no such
    /// servers. The holders yield in this order, each group after a longer delay: those that do not
    /// want the item, the one with the lowest id last; then those that want it by different
    /// configs, except for the one with the lowest id.
    fn duplicate_holder_outcome(&self, base: &LowerLayers, at: ItemRef) -> Option<DuplicateHolderOutcome> {
        let holding = &self.table.at(at).holding;
        let duplicate = holding.duplicate_holder?;
        let id = base.cx.item_id(at);
        let (rivals, unheard): (Vec<_>, Vec<_>) = base
            .other_reporters(at)
            .filter(|server| base.gossip.is_active_on(&base.members, *server, id))
            .partition(|server| base.members.is_responsive(*server));
        if rivals.is_empty() {
            return (!unheard.is_empty()).then_some(DuplicateHolderOutcome::Undecided);
        }

        let wanted = self.assigned_holders(base, at).contains(&base.cx.config.me);
        // Among the servers with this config, only one wants the item once all know the same facts.
        let lowest_rival = rivals
            .iter()
            .filter(|server| !wanted || base.members.has_other_config(**server))
            .map(|server| base.cx.config.servers[*server].short)
            .min();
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
        let heard_since = duplicate.heard_since.unwrap_or(base.cx.now);
        let since = heard_since.max(holding.unwanted_since.unwrap_or(heard_since));
        let until = since + CONFIG_SKEW_DELAY * delay_factor;

        let may_yield = lowest_rival.is_some() && !(wanted && has_lowest_id);
        if may_yield && base.cx.now >= until {
            return Some(DuplicateHolderOutcome::Yield);
        }
        Some(DuplicateHolderOutcome::Wait { until, rivals })
    }

    /// Settles which server keeps an item that others have too. Returns true if this one has to
    /// release it. If it keeps the item, and another one's script may have taken it away from here,
    /// its own scripts run again.
    pub(crate) fn resolve_duplicate_holders(&mut self, base: &mut LowerLayers, at: ItemRef) -> bool {
        let now = base.cx.now;
        let Some(outcome) = self.duplicate_holder_outcome(base, at) else {
            let item = self.table.at_mut(at);
            item.holding.duplicate_holder = None;
            if std::mem::take(&mut item.holding.maybe_displaced) {
                item.drift.adopted |= is_user_defined(&base.cx.config.systems[at.system].alive);
                base.cx.event(Event::Kept { item: at });
            }
            return false;
        };

        let duplicate = self.table.at_mut(at).holding.duplicate_holder.get_or_insert_default();
        match outcome {
            DuplicateHolderOutcome::Undecided => {
                // A silent server may be heard again, and then both have the item.
                duplicate.heard_since = None;
                false
            }
            DuplicateHolderOutcome::Wait { until, rivals } => {
                duplicate.heard_since.get_or_insert(now);
                if now >= until {
                    for server in rivals {
                        base.members.probe_config(&mut base.cx, server);
                    }
                }
                base.cx.timers.set_earlier(NodeTimer::Item(at), until.max(now + CONFIG_SKEW_DELAY));
                false
            }
            DuplicateHolderOutcome::Yield => {
                duplicate.heard_since.get_or_insert(now);
                true
            }
        }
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
