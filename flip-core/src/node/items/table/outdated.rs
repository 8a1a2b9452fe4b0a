//! Items that must be released because the config changed. A retired item stays listed until
//! nothing refers to it. An *outdated* item was redefined, and its old form must be released first.
//!
//! Each pass of an item's state machine asks `Items::forced_release_reason` before anything else.
//! The code that adopts a new config uses the other functions to find out when it may drop the old
//! entries, and may keep an outdated address until its new form works (`adoption::redefinitions`).

use std::collections::BTreeSet;

use crate::base::event::{Event, ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{ItemMode, WhenAllFail};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;

/// How far an item has come on this server after a change of the config.
pub(crate) enum Adoption {
    /// It is up with its newest definition, and stays until another server has it.
    Served,
    Pending,
    /// Its `alive` hook has failed for this reason, and is tried again.
    Retrying(String),
    Failed(String),
}

impl Items {
    /// Returns the items of the present config that have to go from here.
    pub(crate) fn obsolete_items(&self, base: &LowerLayers) -> Vec<ItemRef> {
        let retired = base.cx.config.systems.iter().enumerate().flat_map(|(system, spec)| {
            // Retired items are at the end of their system's list.
            let retired = spec.items.iter().rev().take_while(|item| item.retired).count();
            (spec.items.len() - retired..spec.items.len()).map(move |item| ItemRef { system, item })
        });
        let outdated = self.table.outdated.iter().filter_map(|id| base.cx.find_item(*id));
        retired.chain(outdated).collect()
    }

    /// Returns whether an item is here, on its way, or claimed.
    pub(crate) fn is_in_use_here(&self, base: &LowerLayers, at: ItemRef) -> bool {
        !self.table.is_idle_in_standby(at) || base.leases.is_claimed(base.cx.item_index.at(at))
    }

    /// Returns whether another server may have an item, this node has promised the item's lease to
    /// a server, the item of a script is unclean, or a `post` hook still has to report the item.
    pub(crate) fn is_still_referenced(&self, base: &LowerLayers, at: ItemRef, now: Time) -> bool {
        let id = base.cx.item_id(at);
        self.table.post_hooks.has_pending_change(at)
            || (base.cx.definitions.has_ended_definition(id)
                && base.gossip.unclean_on(&base.cx, id).is_some())
            || base.leases.is_promised(base.cx.item_index.at(at), now)
            || base.other_reporters(at).any(|server| {
                let state = base.published_state(server, at);
                base.members.view.is_up(server)
                    && !matches!(state, None | Some(ItemState::Standby | ItemState::Failing))
            })
    }

    /// Returns why an item has to go from here whatever placement says; none if it does not.
    pub(crate) fn forced_release_reason(&self, base: &LowerLayers, at: ItemRef) -> Option<Reason> {
        if base.members.is_removed() {
            return Some(Reason::Removed);
        }
        if Self::is_stopped(base, at) || base.cx.config.item_at(at).mode == ItemMode::Stopped {
            return Some(Reason::Drain);
        }
        // The flag is set while retired or outdated items remain from an earlier config.
        if !self.table.has_config_leftovers {
            return None;
        }

        let item = base.cx.config.item_at(at);
        if item.retired {
            return Some(Reason::Removed);
        }
        let is_kept = self.is_kept_outdated(base, at);
        (self.table.outdated.contains(&item.id) && !is_kept).then_some(Reason::Redefined)
    }

    /// Returns whether an outdated item may stay up here in its old form.
    pub(crate) fn is_kept_outdated(&self, base: &LowerLayers, at: ItemRef) -> bool {
        // It is `Acquiring` while it is being repaired.
        self.table.kept_outdated.contains(&base.cx.item_id(at))
            && matches!(self.table.local_state(at), ItemState::Active | ItemState::Acquiring)
    }

    pub(crate) fn kept_outdated(&self, base: &LowerLayers) -> impl Iterator<Item = ItemRef> {
        self.table.kept_outdated.iter().filter_map(|id| base.cx.find_item(*id))
    }

    /// Sets the outdated items that may stay up here. The others are released.
    pub(crate) fn keep_outdated(&mut self, base: &mut LowerLayers, kept: &BTreeSet<ItemRef>) {
        for at in self.kept_outdated(base).filter(|at| !kept.contains(at)).collect::<Vec<_>>() {
            self.table.schedule(at);
            if self.fitness.clear_broken_redefinition(at) {
                // An item that has left is as unusable here as before.
                if self.table.local_state(at) == ItemState::Active {
                    base.cx.event(Event::Usable { item: at, trouble: None });
                }
                self.table.mark_fitness_changed();
            }
        }
        self.table.kept_outdated = kept.iter().map(|at| base.cx.item_id(*at)).collect();
    }

    /// Makes this server unfit for an item whose new form cannot come up here, so that it moves to a
    /// server on which it can.
    pub(crate) fn on_broken_redefinition(&mut self, base: &mut LowerLayers, at: ItemRef, reason: &str) {
        let problem = format!("it keeps its old definition, because the new one does not work: {reason}");
        if self.fitness.set_broken_redefinition(at, problem.clone(), base.cx.now) {
            base.cx.event(Event::Usable { item: at, trouble: Some(problem) });
            self.table.mark_fitness_changed();
        }
    }

    pub(crate) fn adoption(&self, base: &LowerLayers, at: ItemRef) -> Adoption {
        // Another tool serves it on this host, as during `flip trial end`.
        if self.host.has_external_copy(base, base.cx.config.me, base.cx.item_id(at)) {
            return Adoption::Served;
        }
        if self.fitness.link_fitness(at) == Fitness::Unhealthy {
            let status = self.fitness.unusable_status(base, at, base.cx.now);
            return Adoption::Failed(status.map(|status| status.why).unwrap_or_default());
        }
        if self.table.outdated.contains(&base.cx.item_id(at)) {
            return Adoption::Pending;
        }

        let item = self.table.item(at);
        let is_unhealthy = self.fitness.check_fitness(at) == Fitness::Unhealthy;
        match (item.state, item.hooks.error.clone()) {
            // It keeps its former definition, and the precheck has warned of the copy.
            (ItemState::Active, _)
                if self.unwanted_copies(base).any(|(it, _, copy)| it == at && copy.is_new) =>
            {
                Adoption::Served
            }
            (ItemState::Active, _) if item.hooks.restart.is_some() => Adoption::Pending,
            (ItemState::Acquiring, Some(error)) if self.table.is_started_in_part(base, at) => {
                Adoption::Failed(error)
            }
            (ItemState::Active, _) if self.stays_served(base, at) => Adoption::Served,
            (ItemState::Failing, _) if is_unhealthy => Adoption::Failed("its health check fails".into()),
            (ItemState::Failing | ItemState::Unclean, Some(error)) => Adoption::Failed(error),
            (ItemState::Acquiring | ItemState::Releasing, Some(error))
                if item.hooks.deferred_since.is_none() =>
            {
                Adoption::Retrying(error)
            }
            _ => Adoption::Pending,
        }
    }

    /// Returns whether nothing is about to take an active item down.
    fn stays_served(&self, base: &LowerLayers, at: ItemRef) -> bool {
        // A new check takes several runs to fail, and the item may be released then.
        let releases_if_unhealthy = base.cx.config.item_at(at).policy.when_all_fail == WhenAllFail::Release;
        let may_fail_check = releases_if_unhealthy && self.fitness.has_unproven_check(at);
        !may_fail_check && matches!(self.demand(base, at), ItemDemand::Here | ItemDemand::Elsewhere)
    }
}
