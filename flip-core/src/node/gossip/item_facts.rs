//! Merges the *facts* of other servers, and answers questions about them. Facts are a server's own
//! report of which items it holds and which it is unfit for. They belong to one generation of the
//! server, and arrive whole or as a *delta* to the previous version.
//!
//! `fetching` and the exchange of whole states call the merge. Its effects on the items are
//! queued in `cx.changes`.

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::config::{Config, SystemKind};
use crate::node::channel::ctx::Ctx;
use crate::node::channel::history::PastMove;
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::placement::fitness_report::FitnessReport;
use crate::report::why::MoveKind;
use crate::rules::facts::{ItemStateChanges, MemberFacts};
use crate::rules::lease::ItemIndex;
use crate::wire::items::FactsDelta;
use crate::wire::message::FactsMessage;

impl Gossip {
    /// Merges the facts of a server if they are newer, and queues the resulting changes for the
    /// items.
    pub(crate) fn merge_facts(&mut self, cx: &mut Ctx, server: usize, facts: &FactsMessage) {
        debug_assert_ne!(server, cx.config.me, "only this node changes its own facts");

        // `host_has` lists the items that the server's host has outside of flip.
        let old = self.facts.of(server);
        let old_generation = old.generation;
        let was_departing = old.departing;
        let old_unfit = old.unfit.clone();
        let old_host_has = old.host_has.clone();
        let Some(changes) = self.facts.update(server, facts, cx.now) else { return };

        let published = self.facts.of(server);
        let is_new_generation = old_generation != published.generation;
        // The facts of a former generation were void. So a new generation may change the server's
        // fitness even if its list of unfit items is the same as before.
        let may_differ = cx.has_health_checks || !published.unfit.is_empty();
        let unfit_changed = old_unfit != published.unfit || (may_differ && is_new_generation);
        // For the same reason, all items that a new generation holds are news.
        let has_new_items = is_new_generation && !published.held.is_empty();

        cx.changes.needs_placement |= was_departing != facts.departing
            || unfit_changed
            || old_host_has != published.host_has
            || has_new_items;
        cx.changes.fitness_changed |= unfit_changed;
        cx.changes.replaced_facts.push(server);
        if unfit_changed {
            self.decode_fitness(server, &cx.config, &cx.item_index);
        }
        self.note_changed_facts(cx, server, changes);
    }

    /// Reads the fitness of a server from its stored facts.
    pub(super) fn decode_fitness(&mut self, server: usize, config: &Config, index: &ItemIndex) {
        let unfit = &self.facts.of(server).unfit;
        if unfit.is_empty() {
            self.fitness_reports.remove(&server);
        } else {
            let find_item = |id| index.find(id).map(|slot| index.item(slot));
            self.fitness_reports.insert(server, FitnessReport::decode(unfit, config, find_item));
        }
    }

    /// Returns what a server has published against itself in its current generation.
    pub(crate) fn fitness_report(&self, members: &Membership, server: usize) -> Option<&FitnessReport> {
        self.current_facts(members, server).and(self.fitness_reports.get(&server))
    }

    /// Returns the items against which the last facts of another server say something.
    pub(crate) fn items_unfit_elsewhere(&self, cx: &Ctx) -> impl Iterator<Item = ItemRef> {
        let others = self.fitness_reports.iter().filter(|(server, _)| **server != cx.config.me);
        others.flat_map(|(_, report)| report.items.keys().copied())
    }

    /// Merges a delta of a server's facts. Returns false if it does not follow those that are
    /// known.
    pub(super) fn merge_delta(&mut self, cx: &mut Ctx, server: usize, delta: &FactsDelta) -> bool {
        let was_departing = self.facts.of(server).departing;
        let Some(changes) = self.facts.apply_delta(server, delta, cx.now) else { return false };

        cx.changes.needs_placement |= was_departing != delta.departing;
        self.note_changed_facts(cx, server, changes);
        true
    }

    /// Queues the changes in a server's facts for the items.
    fn note_changed_facts(&mut self, cx: &mut Ctx, server: usize, changes: ItemStateChanges) {
        // Any item may have waited for facts that were missing.
        cx.changes.step_all_items |= self.facts_missing_for(server, cx.now).is_some();
        self.note_facts_received(server, cx.now);
        self.revision += 1;
        self.sync.facts_changed_at = cx.now;

        // Each change has the state of an item before and after. A server gives up an item that is
        // `Failing`, so a change to or from that state affects where the item belongs.
        for (id, before, after) in &changes {
            cx.changes.needs_placement |=
                *before == Some(ItemState::Failing) || *after == Some(ItemState::Failing);

            // `Acquiring` counts as held: the server may have become active and announced the item,
            // even if the facts that said so were overtaken by newer ones.
            let was_held =
                matches!(before, Some(ItemState::Acquiring | ItemState::Active | ItemState::Releasing));
            let is_held_now = matches!(after, Some(ItemState::Active | ItemState::Releasing));
            if was_held && !is_held_now {
                // The other server released the item. Neighbours that still send to it must learn
                // the present holder.
                cx.changes.released.push(*id);
            }
        }
        cx.changes.fact_changes.push((server, changes));
    }

    /// Returns another server that reports that it holds an item which only one server may hold.
    pub(crate) fn other_holder(&self, cx: &Ctx, members: &Membership, at: ItemRef) -> Option<usize> {
        self.other_holders(cx, members, at).first().copied()
    }

    /// Returns all other servers that report that they hold an item which only one server may hold.
    pub(crate) fn other_holders(&self, cx: &Ctx, members: &Membership, at: ItemRef) -> Vec<usize> {
        let system = &cx.config.systems[at.system];
        let id = system.items[at.item].id;
        // Only the items of a `Shard` system are limited to one holder.
        if system.kind != SystemKind::Shard {
            return Vec::new();
        }
        self.other_reporters(cx, id).filter(|server| self.is_active_on(members, *server, id)).collect()
    }

    /// Returns the other servers that may have published a state of an item. All the rest have not.
    pub(crate) fn other_reporters(&self, cx: &Ctx, item: ItemId) -> impl Iterator<Item = usize> {
        self.facts.reporters(item).filter(|server| *server != cx.config.me)
    }

    /// Returns whether a server is up and reports that it holds an item.
    pub(crate) fn is_active_on(&self, members: &Membership, server: usize, item: ItemId) -> bool {
        members.view.is_up(server)
            && matches!(self.published_state(members, server, item), Some((ItemState::Active, _)))
    }

    /// Returns the facts that a server has published in its current generation. Those of earlier
    /// generations are void: a server that died and came back holds nothing.
    pub(crate) fn current_facts(&self, members: &Membership, server: usize) -> Option<&MemberFacts> {
        let published = self.facts.of(server);
        let current = published.generation == members.view.get(server).generation;
        current.then_some(published)
    }

    /// Returns the state of an item on a server, and when it began, by its current facts.
    pub(crate) fn published_state(
        &self,
        members: &Membership,
        server: usize,
        item: ItemId,
    ) -> Option<(ItemState, Time)> {
        self.current_facts(members, server)?.held.get(&item).copied()
    }

    /// Returns the last state of an item that a server has reported, even in an earlier generation.
    pub(crate) fn last_reported_state(&self, server: usize, item: ItemId) -> Option<ItemState> {
        self.facts.of(server).held.get(&item).map(|(state, _)| *state)
    }

    /// Records for the operator which items a server held when it was declared down.
    pub(crate) fn record_lost_items(&mut self, cx: &mut Ctx, server: usize, at: Time) {
        let server_hash = cx.hash_of(server);
        for (&item, (state, _)) in &self.facts.of(server).held {
            if matches!(state, ItemState::Standby | ItemState::Failing) {
                continue;
            }
            // `was_drained` only serves to explain why an item came to a server, so it is not
            // looked up for a loss.
            cx.history.record_move(PastMove {
                item,
                server: server_hash,
                kind: MoveKind::Died,
                trigger: None,
                unexplained_from: None,
                was_drained: false,
                at,
            });
        }
    }
}
