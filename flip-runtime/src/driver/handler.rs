//! The work that the `Driver` leaves to the user of a node. The driver serves the network and the
//! state dir itself. That leaves the hooks, and the *effects*, such as an event to log.

use std::time::Duration;

use flip_core::Input;
use flip_core::internal::{Effect, StateWrite};
use flip_core::{HookCall, Node, Time};

use super::Driver;
use crate::state::StoreCallback;

/// The user of a node: the daemon's systems, or a program's handlers. The loop calls these methods
/// between two inputs, so they must not block.
pub trait EffectHandler: Send {
    /// An event that ends the loop's wait.
    type Wakeup: Send;

    /// Waits for the next event. It must be cancel safe.
    fn wait(&mut self) -> impl Future<Output = Self::Wakeup> + Send;

    /// Handles an event, usually with [`Driver::enqueue`] or [`Driver::deliver`].
    fn handle_wakeup(&mut self, driver: &mut Driver, wakeup: Self::Wakeup);

    /// Starts a hook. Returns its result as [`Self::handle_effect`] does.
    fn start_hook(&mut self, node: &Node, call: HookCall) -> Option<Input<'static>>;

    /// Carries out an effect. If its result is known at once, returns that as an input, which the
    /// node gets before any other.
    fn handle_effect(&mut self, node: &Node, effect: Effect) -> Option<Input<'static>>;

    /// Stores the state of a node that has no state dir. The node waits for `done` only after a
    /// write of the catalog or of the voter's state.
    fn store(&mut self, node: &Node, write: StateWrite, done: StoreCallback);

    /// Called at the end of each turn. Returns the latest time for the next turn, if one is needed.
    fn end_turn(&mut self, driver: &mut Driver) -> Option<Time>;

    /// Returns the time that the release of an item may take beyond the config's `hook_timeout`.
    fn grace_period(&self) -> Duration {
        Duration::ZERO
    }

    /// Notes how late a timer of the node was handled.
    fn record_lag(&mut self, _lag: Duration) {}
}
