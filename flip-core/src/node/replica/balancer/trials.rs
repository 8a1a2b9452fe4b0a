//! Limits what the trials of a new member cost. In a *trial*, a member on probation gets an item
//! that another member serves. If it fails, the item goes back. But while a database refuses loads,
//! the former holder cannot load it again either, and the item is *lost*.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::member_stage::MemberStage;
use crate::base::sorted_map::SortedMap;
use crate::catalog::balance::is_balanced_in_rounds;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// A member gets no further trial while this many of its items are lost. More than one, so that a
/// corrupt shard does not stop a rolling update.
const MAX_LOST_ITEMS: usize = 3;

/// How long an item has to be active to count as served. Without a warm-up, it is also active while
/// its handler fails and is started again, up to `fall` times.
const SERVED_AFTER: Duration = Duration::from_secs(10);

/// The trials whose items have not been served since. Each voter keeps them, because it may be the
/// next writer.
#[derive(Default)]
pub(super) struct Trials {
    by_item: SortedMap<ItemId, Trial>,
}

struct Trial {
    member: ServerHash,
    former_holder: ServerHash,
}

impl Trials {
    /// Records the trials that a new placement shows.
    pub(super) fn note_new(&mut self, base: &LowerLayers, items: &Items) {
        // The homes may still be those of the last config.
        if items.assignment.is_pending() {
            return;
        }

        let cx = &base.cx;
        let systems = cx.config.systems.iter().enumerate().filter(|(_, spec)| is_balanced_in_rounds(spec));
        for (system, _) in systems {
            let homes = items.assignment.placement(system).homes();
            for item in homes.items_of(|home| items.fitness.stage_of(base, home) == MemberStage::Probation) {
                let at = ItemRef { system, item };
                if let Some(member) = homes.of(item).map(|home| cx.hash_of(home))
                    && let Some(former_holder) = items.table.slot(at).last_holder
                    && former_holder != member
                {
                    self.by_item.entry(cx.item_id(at)).or_insert(Trial { member, former_holder });
                }
            }
        }
    }

    /// Forgets the trials whose members have proved themselves or are gone, and those whose items
    /// have gone back and are served.
    pub(super) fn forget_ended(&mut self, base: &LowerLayers, items: &Items) {
        self.by_item.retain(|item, Trial { member, .. }| {
            let Some(at) = base.cx.find_item(*item) else { return false };
            let is_running = items.assignment.home(at).is_some_and(|home| base.cx.hash_of(home) == *member);
            is_on_probation(base, items, *member) && (is_running || !is_served(base, items, at))
        });
    }

    /// Returns whether some member waits for a lost item to be served again.
    pub(super) fn bars_any_member(&self) -> bool {
        self.by_item.values().any(|trial| self.has_lost_too_many(trial.member))
    }

    /// Returns the member from which a trial has taken an item.
    pub(super) fn former_holder(&self, item: ItemId) -> Option<ServerHash> {
        self.by_item.get(&item).map(|trial| trial.former_holder)
    }

    pub(super) fn has_lost_too_many(&self, member: ServerHash) -> bool {
        self.by_item.values().filter(|trial| trial.member == member).count() >= MAX_LOST_ITEMS
    }
}

/// A member that is down may be restarting, and would begin anew.
fn is_on_probation(base: &LowerLayers, items: &Items, member: ServerHash) -> bool {
    let server = base.cx.server_with(member);
    server.is_some_and(|it| {
        !base.members.view.is_up(it) || items.fitness.stage_of(base, it) == MemberStage::Probation
    })
}

fn is_served(base: &LowerLayers, items: &Items, at: ItemRef) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    items.assignment.holders(at).iter().any(|holder| {
        let published = gossip.published_state(members, *holder, cx.item_id(at));
        published
            .is_some_and(|(state, since)| state == ItemState::Active && cx.now.since(since) >= SERVED_AFTER)
    })
}
