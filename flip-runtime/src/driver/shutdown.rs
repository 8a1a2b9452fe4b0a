//! Limits how long a node may take to leave its cluster. A leaving node hands its items over to
//! other servers, and runs the `down` hook of each. If it has not finished by the deadline, the
//! event loop ends anyway, with `Exit::Late`.

use std::collections::BTreeSet;
use std::time::Duration;

use flip_core::Input;
use flip_core::id::ItemRef;
use flip_core::internal::limits::HANDOVER_TIMEOUT;
use flip_core::{HookAction, HookCall, Time};

use super::{Driver, EffectHandler};

/// The time that a leaving node gets beyond its handover and hooks, before the loop gives up.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(5);

/// The progress of a node that was asked to leave.
pub(super) struct Shutdown {
    began_at: Time,
    /// The items whose `down` hook has begun since then.
    releasing: BTreeSet<ItemRef>,
    /// When the last of those hooks times out.
    release_deadline: Time,
}

impl Driver {
    /// Makes the node hand over its items and leave.
    pub fn begin_leave(&mut self) {
        let began_at = self.env.now();
        self.shutdown.get_or_insert(Shutdown {
            began_at,
            releasing: BTreeSet::new(),
            release_deadline: Time::ZERO,
        });
        self.enqueue([Input::Leave]);
    }

    /// Returns the deadline for leaving; `None` if the node was not asked to leave.
    pub(super) fn shutdown_deadline(&self, app: &impl EffectHandler) -> Option<Time> {
        let shutdown = self.shutdown.as_ref()?;
        // The node may wait for successors to take its items, and then runs the `down` hooks, for
        // which the application may ask for extra time (`grace_period`). The node hands over its
        // vote in parallel, so the longer of the two times counts.
        let hook_time = self.node.config().timing.hook_timeout + app.grace_period();
        let handover_time = (HANDOVER_TIMEOUT + hook_time).max(self.node.vote_handover_timeout());

        let handover_deadline = shutdown.began_at + handover_time;
        Some(handover_deadline.max(shutdown.release_deadline) + SHUTDOWN_MARGIN)
    }

    /// Extends the deadline for leaving, so that the `down` hook of each item gets its whole
    /// timeout, also if it had to wait for other hooks. Retries get no extra time, so that a
    /// shutdown ends.
    pub(super) fn extend_shutdown_for(&mut self, call: &HookCall) {
        let Some(shutdown) = &mut self.shutdown else { return };
        if call.action != HookAction::Down {
            return;
        }

        let is_first_attempt = shutdown.releasing.insert(call.item);
        if is_first_attempt {
            shutdown.release_deadline = shutdown.release_deadline.max(self.env.now() + call.timeout);
        }
    }
}
