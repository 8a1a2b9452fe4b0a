//! Why a server is not fit for an item, or may not stay so: one `FaultKind` for each item and
//! server. The cause of a move, the status and `flip why` all ask `Items::fault_on`.
//!
//! Servers exchange the kinds in their facts, which have no field for them. So a kind travels as a
//! *marker*: an id that no item has, among those of the items for which the server is unfit. Older
//! releases pass markers on and make none, so their faults are `Unknown`.
//!
//! A system's marker names the kind that most of its unfit items have. Each other item with a
//! fault has a marker of its own.
//!
//! The text that says what exactly has failed may quote a setting. It is published separately
//! (`PROBLEMS_FACT`), and read-only clients do not get it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::base::id::{ItemId, ItemRef};
use crate::config::ModelSystem;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// The most markers of single items in one system. Beyond that, a server publishes no kinds for the
/// system, so that markers cannot crowd the items out of its facts.
const MAX_ITEM_MARKERS: usize = 1_000;

/// The kind of an item's fault on one server. If several kinds apply, the first one counts.
///
/// The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// The host lacks something that the item needs: a working link, or its script.
    Unusable = 1,
    /// A health check fails.
    Check = 2,
    /// The service works, but has another role than a check asks for.
    Role = 3,
    /// A check has failed earlier, and nothing fails now. The server takes the item only if no
    /// other one can.
    Old = 4,
    /// The `preflight` hook fails.
    Preflight = 5,
    /// The `notify` program is still running.
    Notify = 6,
    /// The checks have no result yet.
    Pending = 7,
    /// The item is active, but `observe` keeps failing, so nobody knows whether it works.
    Observe = 8,
    /// `observe` has not found the item since it was started again. It is active, or being given up.
    Missing = 9,
    /// The link has only just come back.
    Returning = 10,
    /// The server has given the item up, because it failed to start or did not keep running. The
    /// item's state says so, so this kind has no marker.
    Hooks = 11,
    /// The server is unfit, and does not say why.
    Unknown = 12,
    /// The server has no quorum, so it cannot take the item (`partial_cut`). This has no marker.
    NoQuorum = 13,
}

impl FaultKind {
    const WITH_MARKER: [Self; 10] = [
        Self::Unusable,
        Self::Check,
        Self::Role,
        Self::Old,
        Self::Preflight,
        Self::Notify,
        Self::Pending,
        Self::Observe,
        Self::Missing,
        Self::Returning,
    ];

    /// Returns whether this is a fault of an active item, for which its holder still counts as fit.
    pub(crate) const fn is_of_active_item(self) -> bool {
        matches!(self, Self::Missing | Self::Observe)
    }

    /// Returns the marker of this kind for an item, or for a whole system.
    const fn marker(self, subject: ItemId) -> ItemId {
        // Ids are hashes, so the result is as unlikely to be an item's id as any other number.
        ItemId(subject.0 ^ (self as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    fn find_marker(unfit: &BTreeMap<ItemId, Fitness>, subject: ItemId) -> Option<Self> {
        Self::WITH_MARKER.into_iter().find(|kind| unfit.contains_key(&kind.marker(subject)))
    }
}

impl Items {
    /// Returns what is wrong with an item on a server; none if nothing is known against it.
    pub(crate) fn fault_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> Option<FaultKind> {
        let marked = if server == base.cx.config.me {
            self.own_fault(base, at)
        } else if base.lacks_quorum_for(server, at) {
            Some(FaultKind::NoQuorum)
        } else {
            published_fault(base, server, at)
        };
        let is_given_up = self.state_on(base, server, at) == ItemState::Failing;
        marked.or(is_given_up.then_some(FaultKind::Hooks))
    }

    /// Returns the items against which something is known on any server, except for this server's
    /// health checks and `observe`. An item may come more than once.
    pub(crate) fn items_with_faults(&self, base: &LowerLayers) -> impl Iterator<Item = ItemRef> {
        let cx = &base.cx;
        let published = cx.others().flat_map(|server| base.gossip.facts.of(server).unfit.keys());
        // The marker of a marker is its item.
        let marked = |id: ItemId| FaultKind::WITH_MARKER.iter().find_map(|it| cx.find_item(it.marker(id)));
        let elsewhere = published.filter_map(move |id| cx.find_item(*id).or_else(|| marked(*id)));

        let elsewhere = elsewhere.chain(base.items_lacking_quorum().map(|(_, at)| at));

        self.links.affected_items(&cx.config).chain(self.preflights.items().copied()).chain(elsewhere)
    }

    fn own_fault(&self, base: &LowerLayers, at: ItemRef) -> Option<FaultKind> {
        let preflight = (self.preflights.fitness(at) != Fitness::Fit).then_some(FaultKind::Preflight);
        let observe = self.monitor_fault(base, at);
        [self.links.fault(at), self.health.fault(at), preflight, observe].into_iter().flatten().min()
    }

    /// Adds the markers of this server's faults to the items for which it is `unfit`.
    pub(super) fn add_fault_markers(&self, base: &LowerLayers, unfit: &mut BTreeMap<ItemId, Fitness>) {
        let mut held = self.table.not_in_standby.iter();
        if unfit.is_empty() && held.all(|at| self.monitor_fault(base, *at).is_none()) {
            return;
        }

        for (system, spec) in base.cx.config.systems.iter().enumerate() {
            let mut by_kind: BTreeMap<FaultKind, Vec<ItemId>> = BTreeMap::new();
            for (item, item_spec) in spec.items.iter().enumerate() {
                if let Some(kind) = self.own_fault(base, ItemRef { system, item }) {
                    by_kind.entry(kind).or_default().push(item_spec.id);
                }
            }
            unfit.extend(markers(spec, by_kind).into_iter().map(|marker| (marker, Fitness::Unhealthy)));
        }
    }
}

/// Returns the markers for the faults of a system's items.
fn markers(system: &ModelSystem, mut by_kind: BTreeMap<FaultKind, Vec<ItemId>>) -> Vec<ItemId> {
    // The marker of a system applies only to its unfit items.
    let of_unfit = by_kind.iter().filter(|(kind, _)| !kind.is_of_active_item());
    let commonest = of_unfit.max_by_key(|(_, items)| items.len()).map(|(kind, _)| *kind);

    let mut markers = Vec::new();
    if let Some(kind) = commonest {
        by_kind.remove(&kind);
        markers.push(kind.marker(system_subject(system)));
    }

    let mut of_active = Vec::new();
    for (kind, items) in by_kind {
        let list = if kind.is_of_active_item() { &mut of_active } else { &mut markers };
        list.extend(items.into_iter().map(|item| kind.marker(item)));
    }
    if markers.len() > MAX_ITEM_MARKERS {
        markers.clear();
    }

    // Without its marker, an active item would look well. Some of them are enough to raise the
    // alarm.
    of_active.truncate(MAX_ITEM_MARKERS);
    markers.extend(of_active);
    markers
}

/// Returns the fault that another server has published for an item.
fn published_fault(base: &LowerLayers, server: usize, at: ItemRef) -> Option<FaultKind> {
    let unfit = &base.gossip.current_facts(&base.members, server)?.unfit;
    let item = base.cx.item_id(at);
    if let Some(kind) = FaultKind::find_marker(unfit, item) {
        return Some(kind);
    }
    if !unfit.contains_key(&item) {
        return None;
    }

    let system = system_subject(&base.cx.config.systems[at.system]);
    Some(FaultKind::find_marker(unfit, system).unwrap_or(FaultKind::Unknown))
}

fn system_subject(system: &ModelSystem) -> ItemId {
    // No name of an item has a line feed.
    ItemId::of(&system.name, "\nfault")
}
