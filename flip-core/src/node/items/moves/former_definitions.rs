//! Stops come before starts (rule R16), where the voters cannot see to that by the definitions of
//! claims ([`crate::rules::lease::definitions`]). An item of a script that an edit has added or
//! changed then waits until the servers *report* that each `drop` item with an ended definition has
//! stopped. That concerns:
//!
//! - items without a lease, which ask no voter
//! - all items, while a member may run another config file of the same version
//!
//! Each voter also refuses the leases of the items for which it would wait itself.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits::PER_ITEM_CLEANUP_DELAY;
use crate::base::scale::pause_for;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::{Config, IsolationPolicy, Item, System};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::rules::lease::{max_requested_lease, quarantine_duration};
use crate::rules::view::Liveness;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A holder begins to stop a redefined item when it gets the config. The news of that may arrive
/// this much later than the news of its config.
const REPORT_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct FormerDefinitions {
    /// The removed and redefined `drop` items that may still run as they were defined.
    stopping: SortedMap<ItemId, FormerItem>,
    /// The items that were added or changed since `stopping` was last empty.
    waiting: BTreeSet<ItemId>,
}

pub(crate) struct FormerItem {
    pub(crate) name: String,
    /// The server on which it may still run; none if it seems to have stopped.
    pub(crate) server: Option<usize>,
    is_removed: bool,
    /// How long a silent holder may run it.
    silence_timeout: Duration,
    /// When it was last found running.
    seen_at: Time,
}

impl FormerDefinitions {
    /// Records what an edit does to the items of scripts.
    pub(crate) fn on_config(
        &mut self,
        base: &mut LowerLayers,
        (old, new): (&Config, &Config),
        may_files_differ: bool,
    ) {
        let now = base.cx.now;
        let mut record = |item: &Item, is_removed| {
            let silence_timeout = quarantine_duration(max_requested_lease(old) + item.stop_period());
            let name = item.name.clone();
            let former = FormerItem { name, server: None, is_removed, silence_timeout, seen_at: now };
            if item.policy.isolated == IsolationPolicy::Drop {
                self.stopping.insert(item.id, former);
            }
        };

        let mut changed = Vec::new();
        for before in script_systems(old) {
            let Some(after) =
                new.systems.iter().find(|it| it.name == before.name && it.is_same_for_hooks(before))
            else {
                let is_removed = new.systems.iter().all(|it| it.name != before.name);
                before.items.iter().for_each(|item| record(item, is_removed));
                continue;
            };

            let changes = before.items.changes_to(&after.items);
            changes.removed().for_each(|at| record(&before.items[at], true));
            changed.extend(changes.added().iter().map(|at| after.items[*at].id));
            for (held, item) in
                changes.modified().iter().map(|(from, to)| (&before.items[*from], &after.items[*to]))
            {
                if !after.are_items_same_for_hooks(held, item) {
                    record(held, false);
                    changed.push(item.id);
                }
            }
        }
        if self.stopping.is_empty() {
            return;
        }

        let is_new = |after: &&System| {
            !old.systems.iter().any(|it| it.name == after.name && it.is_same_for_hooks(after))
        };
        changed.extend(
            script_systems(new).filter(is_new).flat_map(|system| system.items.iter().map(|item| item.id)),
        );
        let cx = &base.cx;
        let do_voters_decide = !may_files_differ && cx.voting.set().is_some();
        for id in changed {
            // An item that comes back under its name runs again, so its mere presence means
            // nothing.
            if let Some(former) = self.stopping.get_mut(&id) {
                former.is_removed = false;
            }
            if !do_voters_decide || cx.definitions.current_hash(id).is_none() {
                self.waiting.insert(id);
            }
        }
        self.withhold_leases(base);
        base.cx.timers.set(NodeTimer::FormerDefinitions, now);
    }

    fn withhold_leases(&self, base: &mut LowerLayers) {
        base.leases.withhold(self.waiting().filter(|id| self.awaited_by(*id).is_some()).collect());
    }

    /// Returns another item that has to stop before this one may start.
    pub(crate) fn awaited_by(&self, item: ItemId) -> Option<(ItemId, &FormerItem)> {
        self.waiting.get(&item)?;
        self.stopping.iter().find(|(id, _)| **id != item).map(|(id, former)| (*id, former))
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = ItemId> {
        self.waiting.iter().copied()
    }

    /// Forgets positions, which the next poll finds again.
    pub(crate) fn reindex(&mut self) {
        self.stopping.values_mut().for_each(|former| former.server = None);
    }
}

fn script_systems(config: &Config) -> impl Iterator<Item = &System> {
    config.systems.iter().filter(|system| system.waits_for_former_items())
}

impl Items {
    /// Handles the timer `FormerDefinitions`: forgets the items that have stopped.
    pub(crate) fn poll_former_definitions(&mut self, base: &mut LowerLayers) {
        let now = base.cx.now;
        let mut stopping = std::mem::take(&mut self.former.stopping);
        let count = stopping.len();
        stopping.retain(|id, former| {
            former.server = self.server_with_former_item(base, *id, former);
            if former.server.is_some() {
                former.seen_at = now;
            }

            let is_reported_active =
                |server| base.gossip.last_reported_state(server, *id) == Some(ItemState::Active);
            former.server.is_some()
                || (now < former.seen_at + REPORT_DELAY
                    && base.gossip.other_reporters(&base.cx, *id).any(is_reported_active))
        });
        self.former.stopping = stopping;

        if self.former.stopping.len() < count {
            self.former.withhold_leases(base);
            for at in self.former.waiting.iter().filter_map(|id| base.cx.find_item(*id)) {
                self.table.schedule(at);
            }
        }
        if self.former.stopping.is_empty() {
            self.former.waiting.clear();
        } else {
            base.cx.timers.set(
                NodeTimer::FormerDefinitions,
                now + POLL_INTERVAL + pause_for(count, PER_ITEM_CLEANUP_DELAY),
            );
        }
    }

    /// Returns a server that may still run an item as it was defined.
    fn server_with_former_item(&self, base: &LowerLayers, id: ItemId, former: &FormerItem) -> Option<usize> {
        let LowerLayers { cx, members, leases, gossip } = base;
        if let Some(at) = cx.find_item(id) {
            if self.runs_former_definition(base, at) {
                return Some(cx.config.me);
            }
            let promised_to = leases.voter.promised_to(cx.item_index.at(at), cx.now);
            if let Some(server) = promised_to.filter(|_| former.is_removed).or(gossip.unclean_on(cx, id)) {
                return Some(server);
            }
        }

        gossip.other_reporters(cx, id).find(|server| {
            let record = members.view.get(*server);
            let state = base.gossip.last_reported_state(*server, id);
            let is_silent = record.life == Liveness::Down || gossip.current_facts(members, *server).is_none();
            let has_this_config = members.is_config_known(*server) && !members.has_other_config(*server);

            match (record.life, state) {
                (Liveness::Left, _) | (_, None | Some(ItemState::Standby | ItemState::Failing)) => false,
                _ if is_silent => cx.now < record.since + former.silence_timeout,
                (_, Some(ItemState::Active)) => former.is_removed || !has_this_config,
                (_, Some(ItemState::Acquiring)) => !leases.has_promised_current_definition(cx, id, *server),
                _ => true,
            }
        })
    }

    fn runs_former_definition(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let is_obsolete =
            base.cx.config.item_at(at).retired || self.table.outdated.contains(&base.cx.item_id(at));
        match self.table.local_state(at) {
            ItemState::Standby | ItemState::Failing => false,
            ItemState::Active | ItemState::Acquiring => {
                is_obsolete || self.table.item(at).hooks.has_obsolete_resources()
            }
            ItemState::Releasing | ItemState::Unclean => true,
        }
    }
}
