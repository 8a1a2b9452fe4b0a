//! Handles *inconclusive* runs of health checks (`CheckFault::NotAsked`): the service could not be
//! queried, so the run is no evidence against it.
//!
//! - A healthy check stays healthy.
//! - A check that an edit has added may have a typo, so its failures count as inconclusive until it
//!   has passed on some server.
//! - A check that was never conclusive keeps its item off this server. If no other server can hold
//!   the item, the check is *waived*: it counts as `Fit`.
//!
//! A check is `Young`, and later `Unproven`, while it has too few results since the daemon started.
//! Then it is `Fit` or `Unhealthy`. Its setting `fall` is the number of failures in a row that make
//! it `Unhealthy`. `index` is the position of a check in `HealthChecks::trackers`.

use crate::base::event::{Event, ItemState};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::config::CheckKind;
use crate::io::CheckFault;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::checks::HealthChecks;
use crate::node::items::fitness::peers;
use crate::node::items::table::ItemTable;

impl FitnessTracker {
    /// If placement finds no server for an item, stops waiting for two things that are no evidence
    /// against this server. Checks that were never conclusive count as `Fit` from now on, and the
    /// item no longer waits for its `notify` program to finish.
    pub(crate) fn waive_inconclusive_checks(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        at: ItemRef,
    ) {
        let is_unassigned = assignment.placement_found_no_server(base, table, at);
        let may_waive = is_unassigned
            && self
                .checks
                .checks_of(at)
                .all(|tracker| tracker.state == Fitness::Fit || tracker.is_never_conclusive());
        if !may_waive {
            return;
        }

        self.end_notify_wait(table, at);
        for index in self.checks.check_indices(at) {
            self.checks.set_fitness(base, table, index, Fitness::Fit);
        }
    }

    /// Undoes `waive_inconclusive_checks` once the item is on a fit peer. Otherwise this server
    /// would count as a standby, although its checks have never passed.
    pub(crate) fn end_waiver_if_served_elsewhere(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        at: ItemRef,
    ) {
        for index in self.checks.check_indices(at) {
            let tracker = &self.checks.trackers[index];
            let is_waived = tracker.state == Fitness::Fit && tracker.is_never_conclusive();
            if is_waived
                && tracker.runs_on_standby()
                && self.checks.is_served_elsewhere(base, table, assignment, index)
            {
                self.checks.set_fitness(base, table, index, Fitness::Unproven);
            }
        }
    }
}

impl HealthChecks {
    /// Returns whether an inconclusive run leaves the state of its check alone. Otherwise the
    /// caller counts the run as a failure. The state stays if the check was healthy, or if the
    /// check has too few results yet and its item is active here, as after a restart of the daemon.
    pub(super) fn keeps_state_if_inconclusive(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        index: usize,
    ) -> bool {
        // The check tests for a role, such as primary, and another server reports that it has the
        // role, which is evidence against this server.
        if self.is_role_on_peer(base, index) {
            return false;
        }
        match self.trackers[index].state {
            Fitness::Fit => true,
            Fitness::Young | Fitness::Unproven => self.holds_item_of(base, table, index),
            Fitness::Unhealthy => false,
        }
    }

    /// Records an inconclusive run. Only the first one in a row is an event.
    pub(super) fn note_inconclusive(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        index: usize,
        error: String,
    ) {
        let tracker = &mut self.trackers[index];
        let fall = tracker.spec.fall;
        tracker.error = Some((error.clone(), base.cx.now));

        if tracker.inconclusive_runs == 1 {
            base.cx.event(Event::CheckFailed { check: tracker.at, error, failures: 0, fall });
        }
        if tracker.inconclusive_runs == fall {
            // After `fall` such runs and no conclusive one, the check may be waived. An item
            // without a holder may have waited for that, so all items are looked at again.
            table.schedule_all();
        }
    }

    /// Makes the failure of a new check inconclusive, until it has passed here or on another
    /// server.
    pub(super) fn downgrade_failure_of_new_check(
        &mut self,
        base: &LowerLayers,
        index: usize,
        result: Result<(), CheckFault>,
    ) -> Result<(), CheckFault> {
        let tracker = &self.trackers[index];
        // `added_at` is set only while the check is new and has passed nowhere.
        let Some(added_at) = tracker.added_at else { return result };

        // A fit peer proves that the check can pass only if the peer really runs the check. That is
        // not so if only the item's holder runs it, if the peer lacks the new config, or if the
        // peer has had no time to run it yet.
        let peers_run_it = tracker.runs_on_standby()
            && base.members.all_have_this_config()
            && base.cx.now.since(added_at) >= limits::CHECK_WARM_UP_PERIOD;
        let has_passed = result.is_ok()
            || (peers_run_it && self.items_of_check(base, index).any(|at| peers::has_fit_peer(base, at)));
        if has_passed {
            self.trackers[index].added_at = None;
            return result;
        }

        // An HTTP status that stands for a role is also the answer to a wrong URL.
        let is_http = matches!(tracker.spec.kind, CheckKind::Http(_));
        let error = match result {
            Err(CheckFault::Failed(error)) => error,
            Err(CheckFault::OtherRole(error)) if is_http => error,
            result => return result,
        };
        Err(CheckFault::NotAsked(format!("{error} (ignored until this new check passes on some server)")))
    }

    /// Returns whether all items of a check are in standby here, and placed on fit peers.
    fn is_served_elsewhere(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        assignment: &Assignment,
        index: usize,
    ) -> bool {
        self.items_of_check(base, index).all(|at| {
            table.local_state(at) == ItemState::Standby && peers::is_placed_on_fit_peer(base, assignment, at)
        })
    }
}
