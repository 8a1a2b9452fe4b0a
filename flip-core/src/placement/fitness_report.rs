//! What a server publishes about its own fitness, and the form in which that travels.
//!
//! The facts on the wire have only one list for it: the ids of the items for which the server is
//! unfit. Everything else travels in that list as a *marker*, an id that no item has. Older
//! releases pass markers on, and make none. Only this file knows them:
//!
//! | marker | meaning |
//! | --- | --- |
//! | a [`FaultKind`] of a system | most of the system's unfit items have this fault |
//! | a [`FaultKind`] of an item | this item has another fault |
//! | [`FaultKind::Notify`] of a fit item | its `notify` program is running |
//! | a check, or an item's link | it does not pass |
//! | a [`MemberStage`] | the member of the library is in this stage |

use std::collections::BTreeMap;

use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::{ItemId, ItemRef};
use crate::base::member_stage::MemberStage;
use crate::base::sorted_map::SortedMap;
use crate::config::{Config, System};
use crate::placement::check_results::compared_count;

/// The most markers of single items in one system. Beyond that, a server publishes no kinds for the
/// system, so that markers cannot crowd the items out of its facts.
const MAX_ITEM_MARKERS: usize = 1_000;

/// The kinds that have a marker, with their numbers. The others follow from an item's state, or
/// from a server's silence.
const MARKED_KINDS: [(FaultKind, u64); 13] = [
    (FaultKind::Unusable, 1),
    (FaultKind::Check, 2),
    (FaultKind::Role, 3),
    (FaultKind::Old, 4),
    (FaultKind::Preflight, 5),
    (FaultKind::Notify, 6),
    (FaultKind::Pending, 7),
    (FaultKind::Observe, 8),
    (FaultKind::Missing, 9),
    (FaultKind::Returning, 10),
    (FaultKind::NoResult, 14),
    (FaultKind::StaleResult, 15),
    (FaultKind::Hooks, 16),
];

const STAGE_MARKERS: [(MemberStage, ItemId); 4] = [
    (MemberStage::Probation, ItemId(0x666c_6970_7374_6701)),
    (MemberStage::AwaitingHandover, ItemId(0x666c_6970_7374_6702)),
    (MemberStage::Newcomer, ItemId(0x666c_6970_7374_6703)),
    (MemberStage::Replacement, ItemId(0x666c_6970_7374_6704)),
];

/// One server's own word on its fitness.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FitnessReport {
    pub(crate) stage: MemberStage,
    /// The items against which something is known there.
    pub(crate) items: SortedMap<ItemRef, ItemFitness>,
}

/// The fitness of one server for one item.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ItemFitness {
    pub(crate) fitness: Fitness,
    pub(crate) fault: Option<FaultKind>,
    /// Whether each of the [compared](compared_count) checks passes. Those that are left out do.
    pub(crate) passes: Vec<bool>,
    pub(crate) runs_notify: bool,
}

impl FitnessReport {
    /// Reads the list of the wire. Ids that mean nothing under this config are left out, so a new
    /// config needs a new call.
    pub(crate) fn decode(
        unfit: &BTreeMap<ItemId, Fitness>,
        config: &Config,
        find_item: impl Fn(ItemId) -> Option<ItemRef>,
    ) -> Self {
        let is_listed = |id: ItemId| unfit.contains_key(&id);

        let mut items = SortedMap::<_, ItemFitness>::new();
        let mut system_kinds = SortedMap::new();
        for (&id, &fitness) in unfit {
            if let Some(at) = find_item(id) {
                let of_system = system_kinds.entry(at.system).or_insert_with(|| {
                    let subject = system_subject(&config.systems[at.system]);
                    listed_kind(subject, is_listed).unwrap_or(FaultKind::Unknown)
                });
                let item = items.entry(at).or_default();
                item.fitness = fitness;
                item.fault.get_or_insert(*of_system);
                item.passes = decode_check_results(config, at, is_listed);
                continue;
            }

            for kind in marked_kinds() {
                // The marker of a marker is its subject.
                let subject = fault_marker(kind, id);
                let Some(at) = find_item(subject) else { continue };
                let item = items.entry(at).or_default();
                if kind == FaultKind::Notify && !is_listed(subject) {
                    item.runs_notify = true;
                } else {
                    item.fault = Some(kind);
                }
            }
        }
        Self { stage: decode_stage(is_listed), items }
    }

    /// Returns the list for the wire.
    pub(crate) fn encode(&self, config: &Config) -> BTreeMap<ItemId, Fitness> {
        let mut unfit = BTreeMap::new();
        let mut faults = SortedMap::<usize, SortedMap<FaultKind, Vec<ItemId>>>::new();
        for (&at, item) in &self.items {
            let id = config.item_at(at).id;
            if item.fitness != Fitness::Fit {
                unfit.insert(id, item.fitness);
            }
            if let Some(kind) = item.fault {
                faults.entry(at.system).or_default().entry(kind).or_default().push(id);
            }
            for (check, _) in item.passes.iter().enumerate().filter(|(_, passes)| !**passes) {
                unfit.insert(check_marker(config, at, check), Fitness::Unhealthy);
            }
        }

        for (system, by_kind) in faults {
            let markers = fault_markers(&config.systems[system], by_kind);
            unfit.extend(markers.into_iter().map(|marker| (marker, Fitness::Unhealthy)));
        }
        let notified = self.items.iter().filter(|(_, item)| item.runs_notify && item.fitness == Fitness::Fit);
        for (at, _) in notified.take(MAX_ITEM_MARKERS) {
            unfit.insert(fault_marker(FaultKind::Notify, config.item_at(*at).id), Fitness::Unhealthy);
        }
        if let Some((_, marker)) = STAGE_MARKERS.iter().find(|(stage, _)| *stage == self.stage) {
            unfit.insert(*marker, Fitness::Unproven);
        }
        unfit
    }

    pub(crate) fn fitness(&self, at: ItemRef) -> Fitness {
        self.items.get(&at).map_or(Fitness::Fit, |item| item.fitness)
    }

    pub(crate) fn fault(&self, at: ItemRef) -> Option<FaultKind> {
        self.items.get(&at)?.fault
    }

    pub(crate) fn runs_notify(&self, at: ItemRef) -> bool {
        self.items.get(&at).is_some_and(|item| item.runs_notify)
    }

    /// Returns whether any item of a system has this fault.
    pub(crate) fn has_fault_in(&self, system: usize, kind: FaultKind) -> bool {
        let from_system = self.items.range(ItemRef { system, item: 0 }..);
        let mut of_system = from_system.take_while(|(at, _)| at.system == system);
        of_system.any(|(_, item)| item.fault == Some(kind))
    }

    /// Returns whether one of an item's [compared](compared_count) checks passes.
    pub(crate) fn passes(&self, at: ItemRef, check: usize) -> bool {
        self.items.get(&at).and_then(|item| item.passes.get(check)) != Some(&false)
    }
}

/// Returns the stage of a server. This and the next three functions are for a plan, whose released
/// input has the lists of the wire.
pub(super) fn decode_stage(is_listed: impl Fn(ItemId) -> bool) -> MemberStage {
    let found = STAGE_MARKERS.iter().find(|(_, marker)| is_listed(*marker));
    found.map_or(MemberStage::Established, |(stage, _)| *stage)
}

/// Returns whether a server passes each of an item's [compared](compared_count) checks.
pub(super) fn decode_check_results(
    config: &Config,
    at: ItemRef,
    is_listed: impl Fn(ItemId) -> bool,
) -> Vec<bool> {
    (0..compared_count(config, at)).map(|check| !is_listed(check_marker(config, at, check))).collect()
}

/// Returns the kind of fault of an item that a server lists as unfit.
pub(super) fn decode_fault(config: &Config, at: ItemRef, is_listed: impl Fn(ItemId) -> bool) -> FaultKind {
    listed_kind(config.item_at(at).id, &is_listed)
        .or_else(|| listed_kind(system_subject(&config.systems[at.system]), &is_listed))
        .unwrap_or(FaultKind::Unknown)
}

/// Returns whether a listed id says that something is wrong, and not only which stage a server has.
pub(super) fn is_fault(id: ItemId) -> bool {
    STAGE_MARKERS.iter().all(|(_, marker)| *marker != id)
}

/// Returns the marker of one of an item's [compared](compared_count) checks.
fn check_marker(config: &Config, at: ItemRef, check: usize) -> ItemId {
    let (system, item) = (&config.systems[at.system], config.item_at(at));
    // No name of an item has a line feed.
    let name = match check.checked_sub(system.checks.len()) {
        None => format!("\n{check}"),
        Some(own) if own < item.checks.len() => format!("{}\n{own}", item.name),
        Some(_) => format!("{}\nlink", item.name),
    };
    ItemId::of(&system.name, &name)
}

fn marked_kinds() -> impl Iterator<Item = FaultKind> {
    MARKED_KINDS.into_iter().map(|(kind, _)| kind)
}

/// Returns the kind of fault whose marker is listed for an item or a system.
fn listed_kind(subject: ItemId, is_listed: impl Fn(ItemId) -> bool) -> Option<FaultKind> {
    marked_kinds().find(|kind| is_listed(fault_marker(*kind, subject)))
}

/// Returns the marker of a kind of fault, for an item or for a [whole system](system_subject).
fn fault_marker(kind: FaultKind, subject: ItemId) -> ItemId {
    let (_, number) = MARKED_KINDS.into_iter().find(|it| it.0 == kind).expect("no other kind is published");
    // Ids are hashes, so the result is as unlikely to be an item's id as any other number.
    ItemId(subject.0 ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn system_subject(system: &System) -> ItemId {
    ItemId::of(&system.name, "\nfault")
}

/// Returns the markers for the faults of a system's items.
fn fault_markers(system: &System, mut by_kind: SortedMap<FaultKind, Vec<ItemId>>) -> Vec<ItemId> {
    // The marker of a system applies only to its unfit items.
    let of_unfit = by_kind.iter().filter(|(kind, _)| !kind.may_leave_fit());
    let commonest = of_unfit.max_by_key(|(_, items)| items.len()).map(|(kind, _)| *kind);

    let mut markers = Vec::new();
    if let Some(kind) = commonest {
        by_kind.remove(&kind);
        markers.push(fault_marker(kind, system_subject(system)));
    }

    let mut of_fit = Vec::new();
    for (kind, items) in by_kind {
        let list = if kind.may_leave_fit() { &mut of_fit } else { &mut markers };
        list.extend(items.into_iter().map(|item| fault_marker(kind, item)));
    }
    if markers.len() > MAX_ITEM_MARKERS {
        markers.clear();
    }

    // Without its marker, such an item would look well. Some of them are enough to raise the alarm.
    of_fit.truncate(MAX_ITEM_MARKERS);
    markers.extend(of_fit);
    markers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::WhenAllFail;
    use crate::testing;

    #[test]
    fn the_markers_are_part_of_the_wire_format() {
        let markers = MARKED_KINDS.map(|(kind, _)| fault_marker(kind, ItemId(0)).0 >> 48);
        assert_eq!(
            markers,
            [
                0x9e37, 0x3c6e, 0xdaa6, 0x78dd, 0x1715, 0xb54c, 0x5384, 0xf1bb, 0x8ff3, 0x2e2a, 0xa708,
                0x4540, 0xe377
            ]
        );
    }

    #[test]
    fn a_report_arrives_as_it_was_sent() {
        let mut config = testing::config("ab", "a");
        config.systems[0].items = testing::items(5);
        config.systems[0].items.edit(1).checks = ["/x", "/y"].map(testing::program_check).into();
        config.systems[0].items.edit(1).policy.when_all_fail = WhenAllFail::Keep;
        let config = config;

        let items = [
            (Fitness::Unhealthy, FaultKind::Check, vec![]),
            (Fitness::Unhealthy, FaultKind::Check, vec![true, false, true]),
            (Fitness::Unproven, FaultKind::Preflight, vec![]),
            (Fitness::Fit, FaultKind::Observe, vec![]),
        ];
        let items = items.map(|(fitness, fault, passes)| ItemFitness {
            fitness,
            fault: Some(fault),
            passes,
            runs_notify: fitness == Fitness::Fit,
        });
        let report =
            FitnessReport { stage: MemberStage::Newcomer, items: config.item_refs().zip(items).collect() };

        let find_item = |id| config.item_refs().find(|at| config.item_at(*at).id == id);
        assert_eq!(FitnessReport::decode(&report.encode(&config), &config, find_item), report);
    }
}
