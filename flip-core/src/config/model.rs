//! The *model*: the form in which a running node holds its config.
//!
//! A [`Config`] keeps its items in vectors of large structs, so each change of a running cluster
//! would copy them all. A [`Model`] has the same settings, but its items are in an [`ItemList`],
//! which consecutive models share as far as they are equal:
//!
//! ```text
//!  file ──load──▶ Config ──▶ Model ──edit──▶ Model ──edit──▶ Model ──to_config──▶ Config
//!                               └──ItemChanges──┘                      only for those who ask
//! ```
//!
//! So a change costs what it changes, and [`ItemList::changes_to`] finds that out as cheaply.

mod changes;
mod id_index;
mod item;
mod list;
#[cfg(test)]
mod tests;

pub use self::changes::ItemChanges;
pub(crate) use self::changes::reserve_sparingly;
pub use self::item::{ItemProperty, ItemSpec, ModelItem};
pub use self::list::{ItemList, item_visits};
use super::{Check, Config, Executable, IpItem, IsolationPolicy, Item, ItemPolicy, System};
use crate::base::id::ItemId;
use std::time::Duration;

/// A config as a running node holds it.
pub type Model = Config<ItemList>;

/// A system of a [`Model`].
pub type ModelSystem = System<ItemList>;

/// The items of a system, in either form. It lets one function serve a [`Config`] and a [`Model`].
pub trait ItemStore: Clone {
    /// Returns the number of items.
    fn count(&self) -> usize;

    /// Returns the item at a position.
    fn view(&self, at: usize) -> Option<ItemView<'_>>;

    /// Returns whether an item has this policy.
    fn has_policy(&self, isolated: IsolationPolicy) -> bool;

    /// Returns all items, in listed order.
    fn views(&self) -> impl Iterator<Item = ItemView<'_>> {
        (0..self.count()).filter_map(|at| self.view(at))
    }

    /// Like [`Self::views`], but it may leave out the items that lack a property.
    fn views_with(&self, _: ItemProperty) -> impl Iterator<Item = ItemView<'_>> {
        self.views()
    }
}

/// The fields that functions for both forms read of an item.
pub struct ItemView<'a> {
    pub(crate) name: &'a str,
    pub(crate) id: ItemId,
    pub(crate) policy: ItemPolicy,
    pub(crate) checks: &'a [Check],
    pub(crate) notify: Option<&'a Executable>,
    pub(crate) ip: Option<&'a IpItem>,
    pub(crate) stop_timeout: Option<Duration>,
    pub(crate) needs_watchdog: bool,
}

impl ItemStore for Vec<Item> {
    fn count(&self) -> usize {
        self.len()
    }

    fn view(&self, at: usize) -> Option<ItemView<'_>> {
        let &Item {
            ref name, id, policy, ref checks, ref notify, ref ip, stop_timeout, needs_watchdog, ..
        } = self.get(at)?;
        let (notify, ip) = (notify.as_deref(), ip.as_ref());
        Some(ItemView { name, id, policy, checks, notify, ip, stop_timeout, needs_watchdog })
    }

    fn has_policy(&self, isolated: IsolationPolicy) -> bool {
        self.iter().any(|item| item.policy.isolated == isolated)
    }
}

impl ItemStore for ItemList {
    fn count(&self) -> usize {
        self.len()
    }

    fn view(&self, at: usize) -> Option<ItemView<'_>> {
        let ModelItem { name, id, spec, .. } = self.get(at)?;
        let ItemSpec { policy, ref checks, ref notify, ref ip, stop_timeout, needs_watchdog, .. } = **spec;
        let (notify, ip) = (notify.as_deref(), ip.as_ref());
        Some(ItemView { name, id: *id, policy, checks, notify, ip, stop_timeout, needs_watchdog })
    }

    fn has_policy(&self, isolated: IsolationPolicy) -> bool {
        let leased = self.count_with(ItemProperty::Leased);
        let taken = self.count_with(ItemProperty::TakenWithoutQuorum);
        match isolated {
            IsolationPolicy::Drop => leased > 0,
            IsolationPolicy::Take => taken > 0,
            IsolationPolicy::Keep => leased + taken < self.len(),
        }
    }

    fn views_with(&self, property: ItemProperty) -> impl Iterator<Item = ItemView<'_>> {
        self.with(property).filter_map(|(at, _)| self.view(at))
    }
}

impl From<&Config> for Model {
    fn from(config: &Config) -> Self {
        let convert =
            |system: &System| system.holding(system.items.iter().cloned().map(Into::into).collect());
        config.holding(config.systems.iter().map(convert).collect())
    }
}

impl From<Config> for Model {
    fn from(mut config: Config) -> Self {
        let convert = |mut system: System| {
            let items = std::mem::take(&mut system.items);
            system.holding(items.into_iter().map(Into::into).collect())
        };
        let systems = std::mem::take(&mut config.systems);
        config.holding(systems.into_iter().map(convert).collect())
    }
}

impl Model {
    /// Returns the released form. That copies every item.
    #[doc(hidden)]
    #[must_use]
    pub fn to_config(&self) -> Config {
        self.holding(self.systems.iter().map(ModelSystem::to_system).collect())
    }

    /// Like [`Self::to_config`], but takes the unchanged items out of `spare`, which is the
    /// released form of the model `before`.
    #[doc(hidden)]
    #[must_use]
    pub fn to_config_reusing(&self, before: &Self, mut spare: Config) -> Config {
        let convert = |system: &ModelSystem| {
            let Some(known) = before.systems.iter().position(|it| it.name == system.name) else {
                return system.to_system();
            };

            let changes = before.systems[known].items.changes_to(&system.items);
            let mut items = std::mem::take(&mut spare.systems[known].items);
            changes.apply_to(&mut items, |added| system.items[added].to_item());
            for &(_, modified) in changes.modified() {
                items[modified] = system.items[modified].to_item();
            }
            system.holding(items)
        };
        self.holding(self.systems.iter().map(convert).collect())
    }
}

impl ModelSystem {
    /// Returns the cluster's number of shards of a program's system.
    #[doc(hidden)]
    #[must_use]
    pub fn shard_count(&self) -> usize {
        // A system from an older release has only its items.
        self.stored_shard_count().unwrap_or_else(|| self.items.named_len())
    }

    pub(crate) fn stored_shard_count(&self) -> Option<usize> {
        usize::try_from(self.config.get(super::SHARD_COUNT)?.as_u64()?).ok()
    }

    /// Returns whether the system or one of its items has a health check.
    pub(crate) fn has_checks(&self) -> bool {
        !self.checks.is_empty() || self.items.has_any(ItemProperty::Checked)
    }

    /// Returns the released form. That copies every item.
    #[doc(hidden)]
    #[must_use]
    pub fn to_system(&self) -> System {
        self.holding(self.items.iter().map(ModelItem::to_item).collect())
    }
}
