//! An item. Most items of a large system differ only in their names and homes, so they share all
//! other settings.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use crate::base::id::ItemId;
use crate::config::{
    Check, Executable, Failback, IpItem, IsolationPolicy, ItemMode, ItemPolicy, PlacementConstraints,
    StartStopCommands, constraints, ip,
};

/// One entry of a system's `data`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// Its name: the key `name` or the text in the config; for a group without a name, its first
    /// address.
    pub name: String,
    /// Its id, the same on all servers.
    pub id: ItemId,
    /// Position of the server that the catalog names as its home, so that it stays there when
    /// servers or items are added or removed. `prefer` has precedence.
    pub home: Option<usize>,
    /// Position of the server where it stays away from its home, as the catalog remembers
    /// (`failback`).
    pub stay: Option<usize>,
    /// True if the config file does not name it, but some server may still have it. It is placed
    /// nowhere, and is dropped when all servers have released it. Only a running node's config has
    /// such items, after all others of their system.
    pub retired: bool,
    /// Its other settings, to which it dereferences.
    pub spec: Arc<ItemSpec>,
}

/// The settings of an [`Item`] that are often equal throughout its system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ItemSpec {
    /// Position of the server that the config names as its home (`prefer`).
    pub prefer: Option<usize>,
    /// The constraints on its placement (`servers`, `prefer`, `apart`), if it has any.
    pub placing: Option<Arc<PlacementConstraints>>,
    /// Its policy for failures: its own, or that of its system.
    pub policy: ItemPolicy,
    /// Whether an operator has stopped or paused it. That comes from the catalog, and shows in
    /// `placing`, `policy` and `checks` too.
    pub mode: ItemMode,
    /// How long its `down` hook may take when its lease is lost; none if that has to fit into the
    /// lease, or the item needs none.
    pub stop_timeout: Option<Duration>,
    /// True if its host has to reset itself when it does not stop in time (`fence`).
    pub needs_watchdog: bool,
    /// The health checks that a server must pass to hold this item, in addition to those of its
    /// system.
    pub checks: Vec<Check>,
    /// The program that is notified of the item's holder: its own `notify`, or the system's.
    pub notify: Option<Arc<Executable>>,
    /// True if it came from the pool of its system, and goes with its entry there (`pool`).
    pub of_pool: bool,
    /// True if it belongs to a federation, and another site may have it too for a moment
    /// (`global`).
    pub global: bool,
    /// Its whole entry, as settings for its hooks, if that is an object with more than a name.
    pub own: Option<serde_json::Map<String, serde_json::Value>>,
    /// The commands under `first`, which stored configs may have. Such an item is not served.
    pub first: Arc<[StartStopCommands]>,
    /// Its addresses, in an `ip` or `services` system.
    pub ip: Option<IpItem>,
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
    /// It has addresses.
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

impl Deref for Item {
    type Target = ItemSpec;

    fn deref(&self) -> &ItemSpec {
        &self.spec
    }
}

impl DerefMut for Item {
    fn deref_mut(&mut self) -> &mut ItemSpec {
        Arc::make_mut(&mut self.spec)
    }
}

impl Item {
    pub(crate) fn has(&self, property: ItemProperty) -> bool {
        match property {
            ItemProperty::Leased => self.policy.isolated == IsolationPolicy::Drop,
            ItemProperty::TakenWithoutQuorum => self.policy.isolated == IsolationPolicy::Take,
            ItemProperty::Checked => !self.checks.is_empty(),
            ItemProperty::Sticky => self.policy.failback != Failback::Auto || self.stay.is_some(),
            ItemProperty::Constrained => self.prefer.is_some() || self.placing.is_some(),
            ItemProperty::Addressed => self.ip.is_some(),
            ItemProperty::Homed => self.home.is_some(),
            ItemProperty::Notifying => self.notify.is_some(),
            ItemProperty::Retired => self.retired,
            ItemProperty::TimedStop => self.stop_timeout.is_some(),
            ItemProperty::StoppedOrPaused => self.mode != ItemMode::Running,
        }
    }

    /// Returns whether `text` is its name or one of its addresses.
    #[must_use]
    pub fn is_called(&self, text: &str) -> bool {
        self.name == text || ip::has_address(self.ip.as_ref(), text)
    }
}

impl ItemSpec {
    /// Returns its addresses with their prefixes, in an `ip` system.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        ip::addresses(self.ip.as_ref())
    }

    /// Returns whether it can be announced to neighbours.
    #[must_use]
    pub fn has_neighbours(&self) -> bool {
        ip::has_neighbours(self.ip.as_ref())
    }

    /// Returns whether it has a MAC address of its own (`mac`).
    #[must_use]
    pub fn has_own_mac(&self) -> bool {
        ip::has_own_mac(self.ip.as_ref())
    }

    /// Returns why no server of this release may bring it up, if it has a key that is only stored.
    #[must_use]
    pub fn unsupported_key(&self) -> Option<&'static str> {
        (!self.first.is_empty())
            .then_some("`first` is no longer run: `flip check` prints the item as a service")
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
