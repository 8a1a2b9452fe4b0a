//! The state of the watchdog for one item. `hooks/watchdog.rs` has its rules.

use crate::base::event::Reason;
use crate::base::time::Time;
use crate::io::HookAction;

/// The history of an item's hooks since it last came here, as far as the watchdog needs it.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct ItemWatchdog {
    state: WatchdogState,
    /// True from the beginning of a restart or an edit until the item is up again.
    is_restarting: bool,
    stop_began: Option<Time>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum WatchdogState {
    #[default]
    Disarmed,
    /// The item was up before it got its fence, and no `alive` hook has succeeded since.
    Arming,
    /// The watchdog covers all that may be up.
    Armed,
}

impl ItemWatchdog {
    /// Returns the state for the first hook of an item. If that cannot arm the watchdog, it starts
    /// nothing.
    pub(crate) fn new(is_arming: bool) -> Self {
        let state = if is_arming { WatchdogState::Armed } else { WatchdogState::Disarmed };
        Self { state, ..Self::default() }
    }

    pub(crate) fn is_armed(self) -> bool {
        self.state == WatchdogState::Armed
    }

    pub(crate) const fn is_restarting(self) -> bool {
        self.is_restarting
    }

    pub(crate) const fn stop_began(self) -> Option<Time> {
        self.stop_began
    }

    pub(crate) const fn disarm(&mut self) {
        self.state = WatchdogState::Disarmed;
    }

    pub(crate) fn on_hook_started(&mut self, action: HookAction, why: Reason, is_needed: bool, now: Time) {
        self.is_restarting |= matches!(why, Reason::Redefined | Reason::Removed);
        if action == HookAction::Down {
            self.stop_began.get_or_insert(now);
        } else if action == HookAction::Alive && is_needed && self.state == WatchdogState::Disarmed {
            self.state = WatchdogState::Arming;
        }
    }

    pub(crate) fn on_alive_succeeded(&mut self) {
        *self = Self::new(self.state != WatchdogState::Disarmed);
    }
}
