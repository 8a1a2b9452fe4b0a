//! The operator's answer to a force that was refused because seeds are silent. The error names
//! them. If none of those runs, the operator vouches for them, and repeats the force.

use std::time::Duration;

use super::{Fleet, RunEvent};
use crate::interface::{CommandFailure, FailureKind, Input};
use crate::io::Command;

/// A request that may force a quorum.
pub(super) struct Force {
    request: u64,
    /// None for a call of `force_quorum`.
    command: Option<Command>,
}

impl Force {
    pub(super) fn of(input: &Input<'_>) -> Option<Self> {
        match input {
            Input::ForceQuorum { request } => Some(Self { request: *request, command: None }),
            Input::Command { request, command } if command.split_force().1 => {
                Some(Self { request: *request, command: Some(command.clone()) })
            }
            _ => None,
        }
    }
}

impl Fleet {
    /// Returns true if the request is going to be repeated.
    pub(super) fn vouch_if_seeds_are_down(
        &mut self,
        at: usize,
        request: u64,
        failure: &CommandFailure,
    ) -> bool {
        let mut running = self.machines.iter().filter(|machine| machine.node.is_some());
        let is_down = !running.any(|machine| machine.is_named_in(&failure.message));
        let is_last_force =
            self.machines[at].last_force.as_ref().is_some_and(|force| force.request == request);

        let vouches =
            self.vouches_for_seeds && failure.kind == FailureKind::SeedsMayRun && is_last_force && is_down;
        if vouches {
            self.note(Some(at), || format!("the operator vouches for the seeds: {}", failure.message));
            self.schedule_in_run(at, Duration::ZERO, RunEvent::Vouch);
        }
        vouches
    }

    pub(super) fn repeat_force(&mut self, at: usize) {
        let Some(Force { request, command }) = self.machines[at].last_force.take() else { return };
        self.feed(at, Input::VouchForSeeds);
        match command {
            Some(command) => self.feed(at, Input::Command { request, command }),
            None => self.feed(at, Input::ForceQuorum { request }),
        }
    }
}
