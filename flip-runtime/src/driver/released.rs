//! The API of [`Driver`] as earlier releases published it, kept for programs that use it. It
//! translates the public `Input` and `Output` from and to the internal types of [`EffectHandler`].
//! flip's own crates do not use it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use flip_core::internal::{Effect, NodeInput, NodeOutput, StateWrite, internal_input, released_output};
use flip_core::{Command, Input, Node, Output, Time};

use super::{CommandReply, Driver, EffectHandler, Exit};
use crate::environment::{Environment, Sockets};
use crate::state::StoreCallback;

/// The user of a node: the daemon's systems, or a program's handlers. The loop calls these
/// methods between two inputs, so they must not block.
pub trait Application: Send {
    /// An event that ends the loop's wait.
    type Wakeup: Send;

    /// Waits for the next event. It must be cancel safe.
    fn wait(&mut self) -> impl Future<Output = Self::Wakeup> + Send;
    /// Handles an event, usually with [`Driver::feed`].
    fn handle_wakeup(&mut self, driver: &mut Driver, wakeup: Self::Wakeup);
    /// Carries out an output that is not for the network. The node gets the result before any other
    /// input.
    fn handle_output(&mut self, node: &Node, output: Output) -> Option<Input<'static>>;
    /// Carries out an [`Output::StoreCatalog`].
    fn store_catalog(&mut self, bytes: Vec<u8>, whole: bool, done: StoreCallback);
    /// Stores the result of [`Node::poll_voter_state`].
    fn store_voter_state(&mut self, bytes: Vec<u8>, done: StoreCallback);
    /// Receives the result of [`Node::poll_question`].
    fn handle_query(&mut self, _id: u64, _text: String) {}
    /// Called at the end of each turn. Returns the latest time for the next turn, if one is needed.
    fn end_turn(&mut self, driver: &mut Driver) -> Option<Time>;
    /// Returns the time that the release of an item may take beyond the config's `hook_timeout`.
    fn grace_period(&self) -> Duration {
        Duration::ZERO
    }
    /// Notes how late a timer of the node was handled.
    fn record_lag(&mut self, _lag: Duration) {}
}

impl<A: Application> EffectHandler for A {
    type Wakeup = A::Wakeup;

    fn wait(&mut self) -> impl Future<Output = Self::Wakeup> + Send {
        Application::wait(self)
    }

    fn handle_wakeup(&mut self, driver: &mut Driver, wakeup: Self::Wakeup) {
        Application::handle_wakeup(self, driver, wakeup);
    }

    fn handle_effect(&mut self, node: &Node, effect: Effect) -> Option<NodeInput<'static>> {
        match effect {
            Effect::Query { id, text } => {
                self.handle_query(id, text);
                None
            }
            // `Application` has no method to check whether an item is here, so the answer is
            // "unknown".
            Effect::Monitor { id, .. } => Some(NodeInput::Monitored { item: id, present: None }),
            effect => {
                let output = released_output(effect.into())?;
                self.handle_output(node, output).map(internal_input)
            }
        }
    }

    fn store(&mut self, node: &Node, write: StateWrite, done: StoreCallback) {
        match write {
            StateWrite::Catalog { bytes, whole, .. } => self.store_catalog(bytes, whole, done),
            StateWrite::VoterState(bytes) => self.store_voter_state(bytes, done),
            write => {
                if let Some(output) = released_output(NodeOutput::Store(write)) {
                    // These outputs have no result, and the node does not wait for `done`.
                    let _ = self.handle_output(node, output);
                }
            }
        }
    }

    fn end_turn(&mut self, driver: &mut Driver) -> Option<Time> {
        Application::end_turn(self, driver)
    }

    fn grace_period(&self) -> Duration {
        Application::grace_period(self)
    }

    fn record_lag(&mut self, lag: Duration) {
        Application::record_lag(self, lag);
    }
}

impl Driver {
    /// Creates the driver of a node without a state dir. Must be called within the tokio runtime of
    /// the sockets.
    pub fn new(node: Node, env: Arc<dyn Environment>, sockets: Box<dyn Sockets>) -> Self {
        Self::with_store(node, None, env, sockets)
    }

    /// Runs until the node has left.
    ///
    /// # Errors
    /// When the kernel does not let the loop wait.
    pub async fn run(&mut self, app: &mut impl Application) -> io::Result<Exit> {
        self.drive(app).await
    }

    /// Passes one input to the node, and carries out all resulting outputs.
    pub fn feed(&mut self, app: &mut impl Application, input: Input<'_>) {
        self.deliver(app, internal_input(input));
    }

    /// Passes a command to the node, and later its result to `reply`.
    pub fn command(&mut self, app: &mut impl Application, command: Command, reply: CommandReply) {
        self.submit(app, command, reply);
    }

    /// Makes the node hand over its items and leave.
    pub fn leave(&mut self, app: &mut impl Application) {
        self.begin_leave(app);
    }

    /// Changes the node in a way that may have outputs, and carries them out.
    pub fn update(&mut self, app: &mut impl Application, change: impl FnOnce(&mut Node, Time)) {
        // If the machine was suspended, the node has to learn that before anything else.
        self.report_suspend(app);
        change(&mut self.node, self.env.now());
        self.finish_input(app);
    }
}
