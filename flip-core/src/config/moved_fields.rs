//! Keeps programs for earlier releases compiling. Some public fields of `Item` and `Config` have
//! moved into nested structs, so each of the two dereferences to that struct.

use std::ops::{Deref, DerefMut};

use super::{ClusterRules, Config, Item, ItemPolicy};

/// Programs that were written for earlier releases read `item.failback`.
impl Deref for Item {
    type Target = ItemPolicy;

    fn deref(&self) -> &ItemPolicy {
        &self.policy
    }
}

impl DerefMut for Item {
    fn deref_mut(&mut self) -> &mut ItemPolicy {
        &mut self.policy
    }
}

/// Programs that were written for earlier releases read `config.spread_systems`.
impl<L> Deref for Config<L> {
    type Target = ClusterRules;

    fn deref(&self) -> &ClusterRules {
        &self.rules
    }
}

impl<L> DerefMut for Config<L> {
    fn deref_mut(&mut self) -> &mut ClusterRules {
        &mut self.rules
    }
}
