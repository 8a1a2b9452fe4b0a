//! Tells the node when this server is *unfit* for an item because the item's runner is missing. The
//! node then places the item on another server.
//!
//! The runner counts as missing at once if it exits while the prerequisites should run (it is
//! *lost*), and otherwise after it has been absent for `RUNNER_RESTART_TIMEOUT` (it is *overdue*).
//! The event loop calls `take_problem_changes` in every turn.

use flip_core::Time;
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::lease::LeaseStatus;

use super::{PrerequisiteProgress, Prerequisites};
use crate::linux::clock;
use crate::run::commands::CommandRegistry;

/// The last report to the node about the runner of an item.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum ReportedRunner {
    /// Nothing was reported since the config changed, so the next state is news in any case.
    #[default]
    Unreported,
    NoProblem,
    /// This server is unfit for the item, with this message.
    Missing(String),
}

impl ReportedRunner {
    fn problem(&self) -> Option<&String> {
        match self {
            Self::Missing(why) => Some(why),
            Self::Unreported | Self::NoProblem => None,
        }
    }
}

impl CommandRegistry {
    /// Returns the items whose runner has gone missing or come back since the last call. Each has
    /// the reason why this server is unfit for the item, or `None` if the server is fit.
    pub(crate) fn take_problem_changes(
        &self,
        status_of: impl Fn(ItemId) -> LeaseStatus,
    ) -> Vec<(ItemRef, Option<String>)> {
        let mut table = self.lock();
        if table.prerequisites.is_empty() {
            return Vec::new();
        }

        let now = clock::now();
        let mut changed = Vec::new();
        let ids: Vec<_> = table.prerequisites.keys().copied().collect();
        for id in ids {
            // A runner that has reported a failure is about to exit, so it does not count.
            let has_runner = table
                .runners(id)
                .any(|runner| !matches!(runner.runner_progress, Some(PrerequisiteProgress::Failed(_))));
            let is_connected = table.runners(id).next().is_some();
            let Some(state) = table.prerequisites.get_mut(&id) else { continue };
            state.record_runner_presence(has_runner, now);
            if !is_connected && !state.is_ineligible {
                state.unit.start_if_due(&state.item_name, now);
            }

            let report = state.runner_report(status_of(id), now);
            if report == state.reported {
                continue;
            }
            if let Some(why) = report.problem() {
                tracing::warn!(item = state.item_name, "this server cannot hold the item: {why}");
            }
            state.reported = report;
            changed.push((state.item, state.problem()));
        }
        changed
    }

    /// Records the problem that the item's system reports about its network links, and returns the
    /// problem to pass to the node: the link problem, or else a missing runner. Both reach the node
    /// as the same input, so without merging, one report would overwrite the other.
    pub(crate) fn merge_link_problem(&self, at: ItemRef, link: Option<String>) -> Option<String> {
        let mut table = self.lock();
        let Some(state) = table.prerequisites.values_mut().find(|state| state.item == at) else {
            return link;
        };
        state.link_problem = link;
        state.problem()
    }
}

impl Prerequisites {
    /// Returns what the node has to be told about the runner now.
    fn runner_report(&self, status: LeaseStatus, now: Time) -> ReportedRunner {
        // An overdue runner does not drive away an item that is already here, because a config
        // change may have given the item its prerequisites after it arrived.
        let is_here = matches!(status, LeaseStatus::Here(_) | LeaseStatus::Leaving(_));
        let lacks_runner = self.is_runner_lost || (self.is_runner_overdue(now) && !is_here);

        // An ineligible server never takes the item, so it needs no runner: the config gives the
        // item to other servers, or another failover tool still manages it.
        if lacks_runner && !self.is_ineligible {
            ReportedRunner::Missing(self.missing_runner_message())
        } else {
            ReportedRunner::NoProblem
        }
    }

    /// Returns why this server is unfit for the item: its links, or else a missing runner.
    fn problem(&self) -> Option<String> {
        self.link_problem.as_ref().or(self.reported.problem()).cloned()
    }
}
