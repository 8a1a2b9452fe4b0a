//! Judges that a stopped item runs nowhere once `flip item stop` has succeeded, and knows the
//! exceptions that the guarantees have for a second user of a resource.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::edits::Service;
use crate::base::event::Event;
use crate::base::time::Time;
use crate::interface::ItemAction;
use crate::report::stop::StopProgress;
use crate::sim::fleet::{Fleet, Foul, FoulKind, Observation, unit_of};

const FAILED_STOP: &str = "X6";
const SHARED_BY_CONFIG: &str = "X9";

/// How long an edit may take to reach a holder, and its new claim to reach the voters (R17).
const CLAIM_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct ServicesJudge {
    stops: Vec<TypedStop>,
    /// The items whose stop has succeeded, and that nobody has started since.
    stopped: BTreeSet<String>,
    /// The items that an edit has removed, which ends their stop. Another edit may bring them back.
    pub(super) removed: BTreeSet<String>,
    /// By unclean machine and item, the machines that have got its flag.
    flagged_on: BTreeMap<(usize, String), BTreeSet<usize>>,
    /// The units that some config has had in two items. Two operators have then edited at once.
    shared_units: BTreeSet<String>,
    /// When an edit last added the watchdog.
    fence_added_at: Option<Time>,
    /// The machine that was cut off before the voters could answer its claims with that fence.
    pub(super) cut_before_claim: Option<usize>,
}

/// A `flip item stop` that has not returned.
struct TypedStop {
    machine: usize,
    run: u64,
    request: u64,
    item: String,
    /// True once a majority has stored it.
    is_saved: bool,
}

impl ServicesJudge {
    pub(super) fn on_item_command(
        &mut self,
        fleet: &Fleet,
        (machine, request): (usize, u64),
        item: &str,
        action: ItemAction,
    ) {
        let run = fleet.machines[machine].run;
        match action {
            ItemAction::Stop => {
                self.stops.push(TypedStop { machine, run, request, item: item.to_owned(), is_saved: false });
            }
            // Each of these ends a stop that its server has not heard of.
            ItemAction::Start | ItemAction::Pause | ItemAction::Resume => {
                self.stops.retain(|stop| stop.item != item);
                self.stopped.remove(item);
            }
            ItemAction::Restart | ItemAction::RestartInPlace => {}
        }
    }

    pub(super) fn observe(&mut self, fleet: &mut Fleet, at: usize, observation: &Observation) {
        match observation {
            Observation::Response { request, result } => {
                self.stops.retain(|stop| stop.request != *request || result.is_ok());
                self.stops
                    .iter_mut()
                    .filter(|stop| stop.request == *request)
                    .for_each(|stop| stop.is_saved = true);
            }
            Observation::GroupStarted(item)
                if self.stopped.contains(item) && !self.removed.contains(item) =>
            {
                fleet.fail("stopped", format!("{} starts {item}, which is stopped", fleet.machines[at].name));
            }
            Observation::Event(Event::Unclean { server, item, unclean: true }) => {
                let config = fleet.machines[at].node.as_ref().map(|node| node.config());
                if let Some(config) = config.filter(|config| config.has_item(*item)) {
                    self.flagged_on
                        .entry((*server, config.item_at(*item).name.clone()))
                        .or_default()
                        .insert(at);
                }
            }
            Observation::Released(item) => drop(self.flagged_on.remove(&(at, item.clone()))),
            Observation::Event(Event::ConfigChanged { .. }) => {
                let services = Service::all_on(fleet, at);
                let mut units: Vec<_> = services.iter().flat_map(|it| &it.group).map(unit_of).collect();
                units.sort_unstable();
                let twice = units.windows(2).filter(|pair| pair[0] == pair[1]);
                self.shared_units.extend(twice.map(|pair| pair[0].to_owned()));
            }
            _ => {}
        }
    }

    /// Lets each daemon look whether the stop that was typed there has ended.
    pub(super) fn follow_stops(&mut self, fleet: &mut Fleet) {
        for stop in std::mem::take(&mut self.stops) {
            let machine = &fleet.machines[stop.machine];
            let Some(node) = machine.node.as_ref().filter(|_| machine.run == stop.run) else { continue };
            let Ok(why) = node.explain(&stop.item, machine.clock.local(fleet.now)) else { continue };

            match StopProgress::of(&why) {
                _ if !stop.is_saved => self.stops.push(stop),
                StopProgress::Pending => self.stops.push(stop),
                StopProgress::Failed(_) => {}
                StopProgress::Stopped { .. } => self.on_stopped(fleet, stop),
            }
        }
    }

    fn on_stopped(&mut self, fleet: &mut Fleet, TypedStop { machine, item, .. }: TypedStop) {
        fleet.note(Some(machine), || format!("says that {item} is stopped"));
        for holder in fleet.holders(&item) {
            if self.is_untold_failed_stop(fleet, holder, &item) {
                fleet.excuses.insert(FAILED_STOP);
            } else {
                fleet.fail(
                    "stopped",
                    format!("{item} is called stopped, but runs on {}", fleet.machines[holder].name),
                );
            }
        }
        self.stopped.insert(item);
    }

    pub(super) fn on_fence_edit(&mut self, fleet: &Fleet) {
        if has_unfenced_config(fleet) {
            self.fence_added_at = Some(fleet.now);
        }
    }

    pub(super) fn on_cut(&mut self, fleet: &Fleet, at: usize) {
        let is_unclaimed = self.fence_added_at.is_some_and(|added| fleet.now.since(added) < CLAIM_TIME);
        self.cut_before_claim = (is_unclaimed || self.cut_before_claim == Some(at)).then_some(at);
    }

    pub(super) fn excuse(&self, fleet: &Fleet, at: usize, foul: &Foul) -> Option<&'static str> {
        let subject = foul.item.as_deref()?;
        let rivals = match foul.kind {
            FoulKind::SecondUser if self.shared_units.contains(subject) => return Some(SHARED_BY_CONFIG),
            FoulKind::SecondUser => fleet.users_of(subject),
            FoulKind::SecondHolder => {
                fleet.holders(subject).into_iter().map(|other| (other, subject)).collect()
            }
            _ => return None,
        };

        // The machine that has fouled is the one user that needs no excuse.
        let mut unexcused =
            rivals.into_iter().filter(|(other, item)| !self.is_untold_failed_stop(fleet, *other, item));
        let is_alone = unexcused.next().is_none_or(|(other, _)| other == at) && unexcused.next().is_none();
        is_alone.then_some(FAILED_STOP)
    }

    /// Returns whether X6 applies: the item is stuck on a machine without the watchdog, and that
    /// machine could not tell a majority.
    fn is_untold_failed_stop(&self, fleet: &Fleet, at: usize, item: &str) -> bool {
        let stops = &fleet.machines[at].stops;
        // A holder may have armed its watchdog for an edit that the promises do not cover yet.
        let is_fence_unknown = has_unfenced_config(fleet) || self.cut_before_claim == Some(at);
        let told = self.flagged_on.get(&(at, item.to_owned())).map_or(0, BTreeSet::len);

        stops.overdue.contains(item)
            && (!stops.is_armed_for(item) || is_fence_unknown)
            && 2 * told <= fleet.machines.len()
    }
}

fn has_unfenced_config(fleet: &Fleet) -> bool {
    let configs = fleet.machines.iter().flat_map(|machine| &machine.node).map(|node| node.config());
    configs.flat_map(|config| &config.systems).flat_map(|it| it.items.iter()).any(|it| !it.needs_watchdog)
}
