//! Copies this node's knowledge of the cluster into a `ClusterState`, from which `flip plan` and
//! the status compute where the items would go after a change.
//!
//! It comes from the membership, from this node's own items, and from the facts that each server
//! publishes. A server is *mature* after its hold-down.

use std::collections::BTreeMap;

use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::base::id::ItemId;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::items::Items;
use crate::node::items::assignment::eligibility::awaits_first_facts;
use crate::node::items::base::LowerLayers;
use crate::placement::fitness_report::{FitnessReport, ItemFitness};
use crate::placement::plan::{ClusterState, ItemCondition, ServerCondition};

impl Items {
    /// Returns what this node knows of the cluster, as far as placement depends on it.
    pub(crate) fn cluster_state(&self, base: &LowerLayers, now: Time) -> ClusterState {
        self.cluster_state_for(base, &Vec::from_iter(base.cx.item_refs()), now)
    }

    /// Like [`Self::cluster_state`], with the holders of only some items.
    pub(crate) fn cluster_state_for(&self, base: &LowerLayers, items: &[ItemRef], now: Time) -> ClusterState {
        let LowerLayers { cx, members, gossip, .. } = base;
        let mut servers = Vec::new();
        for server in 0..cx.config.servers.len() {
            servers.push(ServerCondition {
                live: members.view.is_live(server),
                drained: gossip.is_drained(cx, server),
                inactive: gossip.is_inactive(members, server),
                leaving: gossip.is_departing(cx, members, server),
                mature: members.hold_down_end(cx, server, now),
            });
        }

        ClusterState { servers, items: self.item_conditions(base, items), now }
    }

    fn item_conditions(&self, base: &LowerLayers, selected: &[ItemRef]) -> BTreeMap<ItemId, ItemCondition> {
        let cx = &base.cx;
        let mut items = published_conditions(base, selected);

        // A server that has just started counts as `Young` (warming up) for checked items, so that
        // placement waits for its first results instead of passing it over.
        for server in (0..cx.config.servers.len()).filter(|server| awaits_first_facts(base, *server)) {
            for at in cx.config.checked_items() {
                items.entry(cx.item_id(at)).or_default().unfit.insert(server, Fitness::Young);
            }
        }

        let mut add_report = |server: usize, report: FitnessReport| {
            for (id, fitness) in report.encode(&cx.config) {
                items.entry(id).or_default().unfit.insert(server, fitness);
            }
        };
        for (server, at) in base.items_lacking_quorum() {
            let passes = self.fitness.check_results_on(base, server, at);
            let item = ItemFitness { fitness: Fitness::Unhealthy, passes, ..ItemFitness::default() };
            add_report(server, FitnessReport { items: [(at, item)].into(), ..FitnessReport::default() });
        }

        // This node also knows what it has not published yet.
        add_report(cx.config.me, self.fitness.own_report(base, &self.table));
        for at in selected {
            if matches!(self.table.local_state(*at), ItemState::Active | ItemState::Acquiring) {
                items.entry(cx.item_id(*at)).or_default().holds.insert(cx.config.me);
            }
        }

        // An item is unclean while a failed `down` hook may have left it on a server.
        for item in base.gossip.unclean_items().filter(|item| cx.find_item(*item).is_some()) {
            if base.gossip.unclean_on(cx, item).is_some() {
                items.entry(item).or_default().unclean = true;
            }
        }
        items
    }
}

/// Returns the conditions of items by the published facts. Of this node's own facts, only the
/// `Failing` items count: the caller adds the rest from the newer local state.
fn published_conditions(base: &LowerLayers, selected: &[ItemRef]) -> BTreeMap<ItemId, ItemCondition> {
    let LowerLayers { cx, members, gossip, .. } = base;
    let mut items = BTreeMap::<_, ItemCondition>::new();
    for item in selected.iter().map(|at| cx.item_id(*at)) {
        for server in gossip.facts.reporters(item) {
            let Some((state, _)) = gossip.published_state(members, server, item) else { continue };
            let known = items.entry(item).or_default();
            if state == ItemState::Failing {
                known.failing.insert(server);
            } else if server != cx.config.me && matches!(state, ItemState::Active | ItemState::Acquiring) {
                known.holds.insert(server);
            }
        }
    }

    for server in cx.others() {
        for (item, fitness) in
            gossip.current_facts(members, server).into_iter().flat_map(|facts| &facts.unfit)
        {
            items.entry(*item).or_default().unfit.insert(server, *fitness);
        }
    }
    items
}
