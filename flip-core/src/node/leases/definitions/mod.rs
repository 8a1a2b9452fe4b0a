//! Connects the definitions of claims ([`crate::rules::lease::definitions`], rule R16) to the node.
//! `voter` decides a claim, and `holder` names a definition and counts the answers.

mod holder;
#[cfg(test)]
mod tests;
mod voter;

use std::collections::BTreeSet;

use crate::base::id::ItemId;
use crate::config::Config;
use crate::node::channel::ctx::Ctx;
use crate::node::leases::NodeLeases;
use crate::rules::lease::definitions::{NamedDefinitions, PromisedDefinitions};

pub(super) use self::voter::ClaimedDefinition;

#[derive(Default)]
pub(super) struct Definitions {
    pub(super) named: NamedDefinitions,
    pub(super) promised: PromisedDefinitions,
    /// The items that have an unclean flag, which blocks as a promise does.
    pub(super) unclean: BTreeSet<ItemId>,
    /// The items whose ended definition has expired without a release. Its holder may yet report
    /// that it has failed to stop.
    pub(super) unreleased: BTreeSet<ItemId>,
}

impl NodeLeases {
    /// Follows a new config. Returns the items whose definition has begun, changed or ended.
    pub(crate) fn update_definitions(&mut self, cx: &mut Ctx, old: &Config, new: &Config) -> Vec<ItemId> {
        let changed = cx.definitions.update(Some(old), new);
        if changed.is_empty() {
            return changed;
        }

        let was_known = |cx: &Ctx, id| cx.find_item(id).is_some() || cx.definitions.has_ended_definition(id);
        for id in &changed {
            self.definitions.promised.reclassify(&cx.definitions, *id);
            if !was_known(cx, *id) {
                self.on_item_added(cx, *id);
            }
        }
        let Ctx { definitions: history, item_index, .. } = cx;
        self.definitions.unreleased.retain(|id| item_index.find(*id).is_some());
        history.prune(|id| item_index.find(id).is_some() || self.definitions.unclean.contains(&id));
        changed
    }

    /// Returns the items that have a definition, unless nothing can be in the way of any.
    pub(crate) fn items_that_may_wait<'a>(&self, cx: &'a Ctx) -> impl Iterator<Item = ItemId> + use<'a> {
        let Definitions { promised, unclean, .. } = &self.definitions;
        let may_wait = !promised.are_all_current() || !unclean.is_empty();
        may_wait.then(|| cx.definitions.current_items()).into_iter().flatten()
    }

    /// Sets the items that have an unclean flag.
    pub(crate) fn set_unclean(&mut self, items: impl Iterator<Item = ItemId>) {
        let former = std::mem::replace(&mut self.definitions.unclean, items.collect());
        for cleared in former.difference(&self.definitions.unclean) {
            self.definitions.unreleased.remove(cleared);
        }
    }
}
