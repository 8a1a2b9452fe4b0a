//! The mode of an item, which `flip item stop`, `start`, `pause` and `resume` set. It comes from
//! the catalog, never from a file.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Config, Failback, Item, ItemProperty};
use crate::base::id::ItemRef;

/// The mode into which an operator has put an item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ItemMode {
    /// flip serves, watches and repairs it.
    #[default]
    Running,
    /// It runs nowhere.
    Stopped,
    /// flip does not watch or repair it, and it does not fail back. It still fails over.
    Paused,
}

impl ItemMode {
    /// Returns its name in the catalog and the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Paused => "paused",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        [Self::Running, Self::Stopped, Self::Paused].into_iter().find(|mode| mode.name() == name)
    }
}

impl Item {
    /// Sets the mode, in terms that placement and the checks know: a stopped item has no servers,
    /// and a paused one is as in `flip freeze --checks`.
    pub(crate) fn set_mode(&mut self, mode: ItemMode) {
        self.mode = mode;
        match mode {
            ItemMode::Running => return,
            ItemMode::Stopped => {
                Arc::make_mut(self.placing.get_or_insert_default()).servers = Some(Vec::new())
            }
            ItemMode::Paused => self.policy.failback = Failback::Never,
        }
        self.checks.clear();
    }
}

impl Config {
    /// Returns the items that are stopped or paused, each with its mode.
    pub fn item_modes(&self) -> impl Iterator<Item = (ItemRef, ItemMode)> {
        let items = self.items_with(ItemProperty::StoppedOrPaused).map(|at| (at, self.item_at(at)));
        items.filter(|(_, item)| !item.retired).map(|(at, item)| (at, item.mode))
    }

    /// Returns whether an operator has paused the checks and repairs of an item, or of all items.
    pub(crate) fn is_paused(&self, at: ItemRef) -> bool {
        self.checks_pause || self.item_at(at).mode == ItemMode::Paused
    }
}
