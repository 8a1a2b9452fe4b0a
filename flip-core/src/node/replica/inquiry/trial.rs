//! Chooses what a precheck tries out on this host: each new health check is run once, and the
//! network is probed for each new address.
//!
//! A check that fails speaks against a change only for an item that is served now. Any other item
//! may have no working service yet, so that is only a warning.
//!
//! A daemon that has to restart for the change runs no program, because the program would lack
//! privileges that it gets after the restart. The answer to the change asks for that restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::base::event::ItemState;
use crate::base::id::{CheckRef, ItemRef};
use crate::base::limits::MAX_CONCURRENT_CHECKS;
use crate::base::sorted_map::SortedMap;
use crate::config::checks::PassesOn;
use crate::config::privileges::PrivilegePlan;
use crate::config::{Check, CheckKind, Config};
use crate::interface::HostProblem;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::checks::required_item;
use crate::node::replica::precheck::{RunningItems, Standing, addresses};

/// All positions are those of the proposed config.
#[derive(Default)]
pub(super) struct Trial {
    /// The checks that are run, and what the failure of each one means for its items.
    checks: SortedMap<CheckRef, Vec<(ItemRef, FailureMeaning)>>,
    /// The items with a new check that only their holder can try.
    left_to_holder: BTreeSet<ItemRef>,
    pub(super) addresses: Vec<(ItemRef, IpAddr)>,
}

#[derive(Clone, Copy)]
enum FailureMeaning {
    /// This server could not hold the item.
    Fatal,
    Warning,
    /// This server lacks a role, as a standby does. It just cannot vouch for the change.
    Expected,
}

impl Trial {
    /// `retained` are the privileges that this daemon has kept.
    pub(super) fn plan(
        base: &LowerLayers,
        items: &Items,
        proposed: &Config,
        inspected: &[ItemRef],
        retained: Option<&PrivilegePlan>,
    ) -> Self {
        let running = RunningItems::new(base, proposed);
        let needs_restart =
            retained.is_some_and(|it| it.describe_missing(&proposed.privilege_plan()).is_some());
        let mut trial = Self::default();

        // The items of a pool are what its source says, whether they work or not.
        for &at in inspected.iter().filter(|at| proposed.systems[at.system].hooks.pool.is_none()) {
            let new_addresses = addresses(proposed.item_at(at)).filter(|address| !running.has(*address));
            trial.addresses.extend(new_addresses.map(|address| (at, address)));

            for (position, check) in new_checks(base, proposed, at) {
                let may_run_program = matches!(check.kind, CheckKind::Exec { .. } | CheckKind::Lua { .. });
                if !(needs_restart && may_run_program) {
                    trial.plan_check(&running, items, at, position, check);
                }
            }
        }

        trial.addresses.sort_by_key(|(at, _)| running.standing(*at) == Standing::Unserved);
        trial
    }

    fn plan_check(
        &mut self,
        running: &RunningItems,
        items: &Items,
        at: ItemRef,
        position: CheckRef,
        check: &Check,
    ) {
        let is_here =
            |at| running.position_of(at).is_some_and(|it| items.table.local_state(it) == ItemState::Active);
        let system = &running.proposed.systems[at.system];
        // The edit may be the remedy for a check that has never passed.
        let is_starting =
            |it| system.reports_starts() && items.fitness.checks.awaits_first_pass(&items.table, it);
        let is_served =
            running.standing(at) == Standing::Served && !running.position_of(at).is_some_and(is_starting);

        let needs_holder = (check.passes_on == Some(PassesOn::Holder)).then_some(at.item);
        if let Some(item) = required_item(system, position.item, check).or(needs_holder) {
            let required = ItemRef { item, ..at };
            // The check may be meant for a service that only the change will start.
            if !running.is_unchanged(required) || running.standing(required) != Standing::Served {
                return;
            }
            if !is_here(required) {
                self.left_to_holder.insert(at);
                return;
            }
        }

        let meaning = match (check.tests_a_role() && !is_here(at), is_served) {
            (true, true) => FailureMeaning::Expected,
            (true, false) => return,
            (false, true) => FailureMeaning::Fatal,
            (false, false) => FailureMeaning::Warning,
        };
        if self.checks.len() < MAX_CONCURRENT_CHECKS || self.checks.contains_key(&position) {
            self.checks.entry(position).or_default().push((at, meaning));
        }
    }

    pub(super) fn checks(&self) -> Vec<CheckRef> {
        self.checks.keys().copied().collect()
    }

    /// Returns the problems that follow from the failed checks, and the further items for which
    /// this server cannot vouch.
    pub(super) fn evaluate(
        self,
        proposed: &Config,
        failed: &BTreeMap<CheckRef, String>,
    ) -> (Vec<HostProblem>, BTreeSet<ItemRef>) {
        let (mut problems, mut unconfirmed) = (Vec::new(), self.left_to_holder);
        for (position, items) in self.checks {
            let Some(error) = failed.get(&position) else { continue };
            let system = &proposed.systems[position.system];
            let check =
                &position.item.map_or(&system.checks, |item| &system.items[item].checks)[position.check];
            let reason = format!("the new check {} fails: {error}", check.kind);

            for (item, meaning) in items {
                let problem = |is_fatal| HostProblem { item, reason: reason.clone(), is_fatal };
                match meaning {
                    FailureMeaning::Fatal => problems.push(problem(true)),
                    FailureMeaning::Warning => problems.push(problem(false)),
                    FailureMeaning::Expected => _ = unconfirmed.insert(item),
                }
            }
        }
        (problems, unconfirmed)
    }
}

/// Returns the checks of a proposed item that neither it nor its system has now.
fn new_checks<'c>(
    base: &'c LowerLayers,
    proposed: &'c Config,
    at: ItemRef,
) -> impl Iterator<Item = (CheckRef, &'c Check)> {
    let (system, item) = (&proposed.systems[at.system], proposed.item_at(at));
    let present_system = base.cx.config.systems.iter().find(|present| present.name == system.name);
    let present_item = base.cx.find_item(item.id).map(|at| base.cx.config.item_at(at));
    let is_present = move |check: &Check| {
        present_system.is_some_and(|it| it.checks.contains(check))
            || present_item.is_some_and(|it| it.checks.contains(check))
    };

    let with_positions = move |item: Option<usize>, checks: &'c [Check]| {
        checks
            .iter()
            .enumerate()
            .map(move |(check, spec)| (CheckRef { system: at.system, item, check }, spec))
    };
    let all = with_positions(None, &system.checks).chain(with_positions(Some(at.item), &item.checks));
    all.filter(move |(_, check)| !is_present(check))
}
