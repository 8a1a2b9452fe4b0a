//! The item table: this node's state for all items of the config, with their running hooks and
//! their work queue. It only stores state; the other folders make the decisions. "Here" means on
//! this node.
//!
//! An `ItemRef`, usually called `at`, is an item's position in the config: a system and an index in
//! it.

pub(super) mod bans;
mod changes;
mod history;
pub(crate) mod local_item;
pub(super) mod monitor;
pub(crate) mod outdated;
mod own_facts;
pub(super) mod post_hooks;
pub(super) mod queue;
pub(super) mod running_hooks;
pub(super) mod watchdog;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::base::event::{ItemState, Reason};
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::scale::Scale;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::io::HookAction;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::bans::ServiceBans;
use crate::node::items::table::local_item::LocalItem;
use crate::node::items::table::local_item::ProbeResponder;
use crate::node::items::table::post_hooks::PendingPostHooks;
use crate::node::items::table::queue::{StepQueue, Sweep};
use crate::node::items::table::running_hooks::RunningHooks;

/// All items of the config as this node knows them.
#[derive(Debug, Default)]
pub(crate) struct ItemTable {
    /// The items for which the driver is to call `observe`, the check whether an item is really
    /// here.
    pub(crate) due_observations: VecDeque<ItemId>,
    /// By system, then by item.
    pub(crate) items: Vec<Vec<ItemSlot>>,
    /// The default state, which `item` returns for each item that has no `LocalItem` of its own.
    default_item: LocalItem,
    /// The items that have a `LocalItem` of their own.
    pub(crate) with_local_state: BTreeSet<ItemRef>,
    /// The items that may be waiting for something. All others were at rest after their last
    /// step (`Items::is_at_rest`).
    pub(crate) unsettled: BTreeSet<ItemRef>,
    /// The items that leave their last holder, or have a cause to.
    pub(crate) moving: BTreeSet<ItemRef>,
    /// The items that are not in standby here.
    pub(crate) not_in_standby: BTreeSet<ItemRef>,
    pub(crate) hooks: RunningHooks,
    pub(crate) bans: ServiceBans,
    /// The changes that `post` hooks have to report.
    pub(crate) post_hooks: PendingPostHooks,
    /// The items that need a step, and the number of running hooks.
    pub(crate) queue: StepQueue,
    /// Something has changed since this node last published its facts.
    pub(crate) facts_dirty: bool,
    /// The items whose state has changed since then.
    pub(crate) unpublished: BTreeSet<ItemId>,
    /// When the facts were last published because of such a change.
    pub(crate) facts_published_at: Option<Time>,
    /// This node's fitness or the state of an item here has changed in a way that affects
    /// placement. Placement is computed again when the facts are published.
    pub(crate) own_change_affects_placement: bool,
    /// The start is over: with a quorum, placement was computed and every item had a step.
    pub(crate) is_startup_done: bool,
    /// Items that the config defines in a new way. Their old form has to go from here first.
    pub(crate) outdated: BTreeSet<ItemId>,
    /// Those of them that stay up until their new form is known to work.
    pub(crate) kept_outdated: BTreeSet<ItemId>,
    /// True while retired or redefined items, or retired servers, remain from an earlier config.
    pub(crate) has_config_leftovers: bool,
}

/// The state that this node keeps for every item. Of many items, most are never here.
#[derive(Debug, Hash)]
pub(crate) struct ItemSlot {
    /// None until something about the item changes here.
    local: Option<Box<LocalItem>>,
    /// When this node started, or when the item came into its config.
    pub(crate) known_since: Time,
    /// The server on which it was last active, as far as this node has learned since it started.
    pub(crate) last_holder: Option<ServerHash>,
    /// Why it leaves that server; none while placement leaves it there.
    pub(crate) move_cause: Option<Reason>,
}

impl ItemSlot {
    const fn new(now: Time) -> Self {
        Self { local: None, known_since: now, last_holder: None, move_cause: None }
    }

    pub(crate) const fn has_default_state(&self) -> bool {
        self.local.is_none()
    }

    /// Returns the state of the item here, and since when it has had that state.
    pub(crate) fn state(&self) -> (ItemState, Time) {
        self.local.as_ref().map_or((ItemState::Standby, self.known_since), |item| (item.state, item.since))
    }
}

impl ItemTable {
    /// Returns the table for a config, with no item here.
    pub(crate) fn new(config: &Config, scale: Scale, now: Time) -> Self {
        Self {
            items: config
                .systems
                .iter()
                .map(|spec| spec.items.iter().map(|_| ItemSlot::new(now)).collect())
                .collect(),
            post_hooks: PendingPostHooks::new(config.systems.len()),
            queue: StepQueue::new(config.systems.len(), scale),
            ..Self::default()
        }
    }

    /// Follows a change of the config. Running hooks continue.
    pub(crate) fn reindex(&mut self, to: &IndexMap, config: &Config, now: Time) {
        let Self {
            items,
            default_item: _,
            with_local_state,
            unsettled,
            moving,
            not_in_standby,
            hooks,
            bans: _,
            post_hooks,
            queue,
            facts_dirty: _,
            unpublished: _,
            facts_published_at: _,
            own_change_affects_placement: _,
            is_startup_done: _,
            outdated: _,
            kept_outdated: _,
            due_observations: _,
            has_config_leftovers: _,
        } = self;

        to.rows_of_items(items, |_| ItemSlot::new(now));
        for set in [&mut *with_local_state, unsettled, moving, not_in_standby] {
            to.set_of_items(set);
        }
        if !to.keeps_servers() {
            for at in with_local_state.iter() {
                items[at.system][at.item].local.iter_mut().for_each(|item| item.reindex(to));
            }
        }

        hooks.reindex(to);
        post_hooks.reindex(to, config.systems.len());
        queue.reindex(to);
    }

    /// Returns whether an item is in standby here, and no hook runs on it.
    pub(crate) fn is_idle_in_standby(&self, at: ItemRef) -> bool {
        let item = self.item(at);
        item.state == ItemState::Standby && item.hooks.running.is_none()
    }

    /// Ends the waits of an item that was removed or redefined. A pause after a failure no longer
    /// applies, because the failure was that of the old definition.
    pub(crate) fn cancel_waits(&mut self, at: ItemRef) {
        let item = self.item_mut(at);
        if matches!(item.state, ItemState::Failing | ItemState::Acquiring) {
            item.hooks.not_before = None;
        }
        item.acquisition.wanted_since = None;
    }

    /// Returns whether a service stays here although its start has failed `fall` times.
    pub(crate) fn is_started_in_part(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let (item, system) = (self.item(at), &base.cx.config.systems[at.system]);
        item.state == ItemState::Acquiring
            && item.hooks.failures >= system.hooks.fall
            && system.keeps_what_works()
    }

    /// Records a change in which items this node is fit to hold (by health checks or links). Its
    /// facts are published again, and placement is computed again.
    pub(crate) fn mark_fitness_changed(&mut self) {
        self.schedule_all();
        self.facts_dirty = true;
        self.own_change_affects_placement = true;
    }

    /// Schedules a step of every item.
    pub(crate) fn schedule_all(&mut self) {
        self.queue.schedule_sweep(Sweep::All);
    }

    /// Schedules a step of an item.
    pub(crate) fn schedule(&mut self, at: ItemRef) {
        self.queue.schedule(at);
    }

    /// Schedules a step of the items that may be waiting for something.
    pub(crate) fn schedule_unsettled(&mut self) {
        self.queue.schedule_sweep(Sweep::Unsettled);
    }

    /// Returns the items that are not in standby here, with their states and when these began.
    pub(crate) fn held(&self, config: &Config) -> BTreeMap<ItemId, (ItemState, Time)> {
        let items = self.not_in_standby.iter();
        items.map(|at| (config.item_at(*at).id, (self.item(*at).state, self.item(*at).since))).collect()
    }

    /// Returns the states of the items that are not in standby here.
    pub(crate) fn states(&self) -> impl Iterator<Item = ItemState> {
        self.not_in_standby.iter().map(|at| self.item(*at).state)
    }

    /// Returns whether the items that `is_relevant` selects are at rest: no hook runs on them, and
    /// each one that is being acquired has had an attempt.
    pub(crate) fn is_settled(&self, is_relevant: impl Fn(ItemRef) -> bool) -> bool {
        if !self.is_startup_done || self.hooks.items().any(&is_relevant) {
            return false;
        }

        let has_untried = self.not_in_standby.iter().any(|at| {
            let item = self.item(*at);
            item.state == ItemState::Acquiring && item.hooks.failures == 0 && is_relevant(*at)
        });
        !has_untried
    }

    /// Returns the hook that runs on an item.
    pub(crate) fn running_hook(&self, at: ItemRef) -> Option<(u64, HookAction)> {
        let hook = self.item(at).hooks.running?;
        self.hooks.get(hook).map(|(_, action)| (hook, action))
    }

    /// Returns the local state of an item. Unlike `item_mut`, it never allocates.
    pub(crate) fn item(&self, at: ItemRef) -> &LocalItem {
        self.slot(at).local.as_deref().unwrap_or(&self.default_item)
    }

    pub(crate) fn slot(&self, at: ItemRef) -> &ItemSlot {
        &self.items[at.system][at.item]
    }

    pub(crate) fn slot_mut(&mut self, at: ItemRef) -> &mut ItemSlot {
        &mut self.items[at.system][at.item]
    }

    /// Returns the local state of an item, unless that is still the default. A change that only
    /// resets something uses this, so that it allocates nothing.
    pub(crate) fn item_mut_if_allocated(&mut self, at: ItemRef) -> Option<&mut LocalItem> {
        self.slot_mut(at).local.as_deref_mut()
    }

    pub(crate) fn item_mut(&mut self, at: ItemRef) -> &mut LocalItem {
        let ItemSlot { local, known_since, .. } = &mut self.items[at.system][at.item];
        local.get_or_insert_with(|| {
            self.with_local_state.insert(at);
            Box::new(LocalItem::new(*known_since))
        })
    }

    /// Notes when a running `alive` hook wants its next call.
    pub(crate) fn request_delay(&mut self, hook: u64, delay: Duration) {
        if let Some((at, HookAction::Alive)) = self.hooks.get(hook) {
            self.item_mut(at).hooks.requested_delay = Some(delay);
        }
    }

    /// Returns the host that answers for an item on the network.
    pub(crate) fn responder(&self, at: ItemRef) -> Option<ProbeResponder> {
        self.item(at).acquisition.holder_probe?.responder
    }
}

#[cfg(any(test, feature = "sweeps"))]
impl ItemTable {
    /// Asserts what the fields promise.
    pub(crate) fn validate(&self, config: &Config) {
        let lengths = config.systems.iter().map(|system| system.items.len());
        assert!(self.items.iter().map(Vec::len).eq(lengths), "each item of the config has a slot");
        assert!(self.unsettled.iter().chain(&self.moving).all(|at| config.has_item(*at)));

        let (mut running, mut with_slot) = (0, 0);
        for at in config.item_refs() {
            let is_in_standby = self.item(at).state == ItemState::Standby;
            assert_eq!(self.with_local_state.contains(&at), !self.slot(at).has_default_state(), "{at:?}");
            assert_eq!(self.not_in_standby.contains(&at), !is_in_standby, "{at:?}");

            if let Some((hook, action)) = self.running_hook(at) {
                assert_eq!(self.hooks.get(hook), Some((at, action)));
                running += 1;
                with_slot += usize::from(self.item(at).hooks.has_slot);
            }
        }
        assert_eq!(self.hooks.len(), running, "each running hook is that of its item");
        assert_eq!(self.queue.running_hooks(), with_slot, "each slot is that of a running hook");
    }
}
