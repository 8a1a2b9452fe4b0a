//! An item of a [`Model`](super::Model). Most items of a large system differ only in their names
//! and homes, so they share all other settings.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::base::id::ItemId;
use crate::config::{
    Check, Executable, Failback, IpItem, IsolationPolicy, Item, ItemMode, ItemPolicy, PlacementConstraints,
    StartStopCommands, constraints, ip,
};

/// An [`Item`] in a model, with the same fields. It dereferences to those that are shared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelItem {
    /// As [`Item::name`].
    pub name: String,
    /// As [`Item::id`].
    pub id: ItemId,
    pub(crate) home: Option<usize>,
    pub(crate) stay: Option<usize>,
    pub(crate) retired: bool,
    pub(crate) spec: Arc<ItemSpec>,
}

/// Defines [`ItemSpec`] and the conversions between [`Item`] and [`ModelItem`]. Both name every
/// field, so a field that `Item` gains does not compile until it is in the list below.
macro_rules! shared_fields {
    ($($field:ident: $type:ty,)+) => {
        /// The fields of an [`Item`] that are often equal throughout its system.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct ItemSpec {
            $(pub $field: $type,)+
        }

        impl From<Item> for ModelItem {
            fn from(item: Item) -> Self {
                let Item { name, id, home, stay, retired, $($field,)+ } = item;
                Self { name, id, home, stay, retired, spec: Arc::new(ItemSpec { $($field,)+ }) }
            }
        }

        impl ModelItem {
            /// Returns the released form.
            #[must_use]
            pub fn to_item(&self) -> Item {
                let Self { name, id, home, stay, retired, spec } = self.clone();
                let ItemSpec { $($field,)+ } = Arc::unwrap_or_clone(spec);
                Item { name, id, home, stay, retired, $($field,)+ }
            }
        }
    };
}

shared_fields! {
    prefer: Option<usize>,
    placing: Option<Arc<PlacementConstraints>>,
    policy: ItemPolicy,
    mode: ItemMode,
    stop_timeout: Option<Duration>,
    needs_watchdog: bool,
    checks: Vec<Check>,
    notify: Option<Arc<Executable>>,
    of_pool: bool,
    global: bool,
    own: Option<serde_json::Map<String, serde_json::Value>>,
    first: Arc<[StartStopCommands]>,
    ip: Option<IpItem>,
}

/// A property by which an [`ItemList`](super::ItemList) counts its items. Code for such items then
/// costs nothing in a system without any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemProperty {
    /// It has `"isolated": "drop"`.
    Leased,
    /// It has `"isolated": "take"`.
    TakenWithoutQuorum,
    /// It has health checks of its own.
    Checked,
    /// It does not go home by itself (`failback`), or stays elsewhere.
    Sticky,
    /// It has `prefer`, `servers` or `apart`.
    Constrained,
    /// It has addresses, or commands that run before those.
    Addressed,
    /// The catalog names its home.
    Homed,
    /// It has a `notify` program.
    Notifying,
    /// It has left the config, and is kept until it is released.
    Retired,
    /// An operator has stopped or paused it.
    StoppedOrPaused,
    /// It has a `stop_timeout`.
    TimedStop,
}

impl ItemProperty {
    pub(super) const ALL: [Self; 11] = [
        Self::Leased,
        Self::TakenWithoutQuorum,
        Self::Checked,
        Self::Sticky,
        Self::Constrained,
        Self::Addressed,
        Self::Homed,
        Self::Notifying,
        Self::Retired,
        Self::StoppedOrPaused,
        Self::TimedStop,
    ];
}

impl Deref for ModelItem {
    type Target = ItemSpec;

    fn deref(&self) -> &ItemSpec {
        &self.spec
    }
}

impl ModelItem {
    pub(crate) fn has(&self, property: ItemProperty) -> bool {
        match property {
            ItemProperty::Leased => self.policy.isolated == IsolationPolicy::Drop,
            ItemProperty::TakenWithoutQuorum => self.policy.isolated == IsolationPolicy::Take,
            ItemProperty::Checked => !self.checks.is_empty(),
            ItemProperty::Sticky => self.policy.failback != Failback::Auto || self.stay.is_some(),
            ItemProperty::Constrained => self.prefer.is_some() || self.placing.is_some(),
            ItemProperty::Addressed => self.ip.is_some() || !self.first.is_empty(),
            ItemProperty::Homed => self.home.is_some(),
            ItemProperty::Notifying => self.notify.is_some(),
            ItemProperty::Retired => self.retired,
            ItemProperty::TimedStop => self.stop_timeout.is_some(),
            ItemProperty::StoppedOrPaused => self.mode != ItemMode::Running,
        }
    }

    /// Returns whether `text` is its name or one of its addresses.
    pub(crate) fn is_called(&self, text: &str) -> bool {
        self.name == text || ip::has_address(self.ip.as_ref(), text)
    }
}

impl ItemSpec {
    /// Returns its addresses with their prefixes, in an `ip` system.
    pub(crate) fn addresses(&self) -> Vec<String> {
        ip::addresses(self.ip.as_ref())
    }

    /// Returns whether it can be announced to neighbours.
    pub(crate) fn has_neighbours(&self) -> bool {
        ip::has_neighbours(self.ip.as_ref())
    }

    /// Returns whether it has a MAC address of its own (`mac`).
    pub(crate) fn has_own_mac(&self) -> bool {
        ip::has_own_mac(self.ip.as_ref())
    }

    /// Returns whether the config lets a server of the item's system hold it.
    pub(crate) fn may_be_on(&self, server: usize) -> bool {
        constraints::allows(self.placing.as_deref(), server)
    }

    /// Returns a copy of `servers`, a flag for each server, in which only those servers stay true
    /// that the config allows for the item.
    pub(crate) fn restrict_to_allowed_servers(&self, servers: &[bool]) -> Vec<bool> {
        servers.iter().enumerate().map(|(server, is_in)| *is_in && self.may_be_on(server)).collect()
    }
}
