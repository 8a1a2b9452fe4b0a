//! Publishes this node's facts to all servers: the items that it has, and those that it is unfit to
//! hold. All servers compute the placement from such facts.
//!
//! A change only sets `ItemTable::facts_dirty`. The item loop then calls
//! `Items::publish_changed_facts`, which limits the rate.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::limits;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::rules::facts::OwnFactsUpdate;
use crate::wire::message::facts_fit;

impl Items {
    /// Publishes the facts if they have changed. With many items or servers, that waits until one
    /// publication can have many changes.
    pub(crate) fn publish_changed_facts(&mut self, base: &mut LowerLayers) {
        if !self.table.facts_dirty {
            return;
        }
        let next = self.table.facts_published_at.map(|at| at + facts_interval(base));
        if let Some(next) = next.filter(|next| *next > base.cx.now) {
            return base.cx.timers.set_earlier(NodeTimer::PublishFacts, next);
        }

        self.table.facts_dirty = false;
        self.table.facts_published_at = Some(base.cx.now);
        self.publish_facts(base);

        // The other servers compute placement anew when they receive these facts, so this node does
        // too. If placement is put off (`Assignment::is_pending`), a timer will compute it anyway.
        if std::mem::take(&mut self.table.own_change_affects_placement) && !self.assignment.is_pending() {
            self.request_placement(base);
        }
    }

    /// Publishes to all servers which items this node has, and for which ones it is unfit.
    pub(crate) fn publish_facts(&mut self, base: &mut LowerLayers) {
        let state_of = |item| {
            let state = base.cx.find_item(item).map(|at| self.table.slot(at).state());
            (item, state.filter(|(state, _)| *state != ItemState::Standby))
        };
        let update = OwnFactsUpdate {
            generation: base.cx.generation,
            departing: base.members.leaving.is_some(),
            states: self.table.unpublished.iter().copied().map(state_of).collect(),
            unfit: self.fitness.own_report(base, &self.table).encode(&base.cx.config),
            host_has: self.host.external_copy_ids(),
        };
        self.table.unpublished.clear();
        base.gossip.publish_own_facts(&mut base.cx, &base.members, update);

        debug_assert!(
            self.table.not_in_standby.len() > limits::MAX_ITEMS_PER_TURN
                || base.gossip.facts.of(base.cx.config.me).held == self.table.held(&base.cx.config),
            "the changes must add up to the states of all items"
        );
    }
}

/// Returns the shortest pause between two publications of facts.
fn facts_interval(base: &LowerLayers) -> Duration {
    let items = base.cx.item_index.len();
    let for_servers = base.members.broadcast_interval(&base.cx);
    if facts_fit(items) {
        return for_servers;
    }

    // The list of items may not fit into a datagram.
    let for_items = limits::PER_ITEM_FACTS_INTERVAL * u32::try_from(items).unwrap_or(u32::MAX);
    limits::MIN_LONG_FACTS_INTERVAL.max(for_items).max(for_servers)
}
