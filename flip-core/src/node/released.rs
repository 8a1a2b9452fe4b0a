//! The released API for making and driving a node, as an adapter around [`Node::restore`] and the
//! types of [`crate::interface`]. flip's own drivers do not use it.
//!
//! "Released" means published in an earlier release of this crate, so these names and signatures
//! have to stay. A driver passes each `Input` to `Node::handle`, and carries out each `Output` of
//! `Node::poll_output`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::base::id::{ItemId, ItemRef};
use crate::base::scale::Scale;
use crate::base::time::Time;
use crate::catalog::{Catalog, LocalSettings};
use crate::config::{Config, Model};
use crate::interface::{Effect, FailureKind, HostState, NodeInput, NodeOutput, StateWrite, StopReason};
use crate::io::{CheckFault, DrainingConnections, Input, Output};
use crate::node::parts::NodeParts;
use crate::node::{Node, Start};
use crate::wire::stored::{StoredFlags, StoredVoterState};

impl Node {
    /// Returns a node at the beginning of a generation. It sends nothing before the first input.
    ///
    /// # Panics
    /// If `start.generation` is zero, which is reserved for "never seen".
    #[must_use]
    pub fn new(config: Arc<Config>, start: Start, now: Time) -> Self {
        let model = Arc::new(Model::from(&*config));
        let mut node = Self {
            parts: NodeParts::new(model, start.generation, start.seed, start.keys, Scale::default(), now),
        };
        node.parts.base.cx.released_content_hash = Some(node.portable_content_hash());
        node
    }

    /// Handles one input. `now` must not go back.
    pub fn handle(&mut self, input: Input<'_>, now: Time) {
        self.handle_input(internal_input(input), now);
    }

    /// Switches to another config of the same cluster, in the same generation. `config.me` is this
    /// node's server, or past the end if the config does not name it: then the node releases
    /// everything and leaves.
    ///
    /// Only what changed is touched. Outputs before `Output::Config` refer to positions in the
    /// previous config. The cluster's key and id do not change by this.
    ///
    /// Voters must change by one server at a time, the next only when a quorum of the previous
    /// voters runs the last change. Otherwise two of them might grant the same lease to two
    /// servers.
    pub fn adopt(&mut self, config: Arc<Config>, now: Time) {
        self.handle_input(NodeInput::Config(Arc::new(Model::from(&*config))), now);
    }

    /// Returns the next effect for the driver to carry out, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        // Queries, lookups, observations and the voter's state have queues of their own, which the
        // other `poll_` methods read.
        let outputs = &mut self.parts.base.cx.outputs;

        // Outputs without a variant in `Output` are skipped, because `None` ends the driver's loop.
        std::iter::from_fn(|| outputs.pop_front()).find_map(released_output)
    }

    /// Returns the next query for the program that embeds this node, with its id. It comes from a
    /// client with the cluster's key (see `rules::join`), and its text is opaque
    /// to the node. Answer with [`Input::Answered`] within a minute.
    pub fn poll_question(&mut self) -> Option<(u64, String)> {
        self.parts.replica.joins.new_queries.pop_front()
    }

    /// Returns the next host name to look up, if any. The result is [`Input::LookedUp`], however
    /// long it takes. Only a config with host names needs this.
    pub fn poll_lookup(&mut self) -> Option<String> {
        self.parts.replica.lookups.queued.pop_front()
    }
}

/// State of earlier generations and of the host, for a node that has just been made.
impl Node {
    /// Gives the node its catalog, which must be what its disk has, and the settings of its own
    /// config file. Call it before the first input. A node without a catalog refuses edits.
    pub fn set_catalog(&mut self, catalog: Catalog, local: LocalSettings) {
        self.parts.restore_catalog(catalog, local);
    }

    /// Restores the flags of servers and items: the last content of `Output::StoreMarks` from an
    /// earlier generation. Call it right after [`Node::new`].
    pub fn set_flags(&mut self, flags: &StoredFlags) {
        self.parts.base.gossip.load_flags(&self.parts.base.cx, flags);
    }

    /// Restores the longest lease that an earlier generation may have promised: the last content of
    /// `Output::StoreLease`. Call it right after [`Node::new`]. Without it, the lease of the config
    /// counts, or 4 s if that is longer.
    pub fn set_longest_lease(&mut self, lease: Duration) {
        self.parts.base.leases.set_longest_lease(&self.parts.base.cx, lease);
    }

    /// Sets whether each "server" is a whole cluster in a federation. Hints and refusals then name
    /// the commands for a federation.
    pub const fn set_global(&mut self, global: bool) {
        self.parts.base.cx.is_federation = global;
    }

    /// Sets whether a fence cuts off this host's addresses exactly when their lease expires, even
    /// if this program is not running. Without one, this node asks for leases of at least 4 s.
    pub fn set_fenced(&mut self, fenced: bool) {
        self.parts.set_host_state(HostState::Fenced(fenced));
    }

    /// Sets which privileges this program kept when it started. Edits that need more are refused.
    /// Only for a node with a catalog.
    pub fn set_retained_privileges(&mut self, kept: crate::config::privileges::PrivilegePlan) {
        self.parts.replica.set_retained_privileges(kept);
    }

    /// Sets whether the driver can store `Output::StoreLease`. After a restart, a voter grants
    /// nothing until the leases that it has promised before are over (rule R4), so it has to know
    /// their length. If that cannot be stored, this node promises nothing, and leases depend on the
    /// other voters.
    pub const fn set_remembered(&mut self, persistent: bool) {
        self.parts.base.leases.set_persistent(persistent);
    }

    /// Adopts items that an earlier generation left here. They stay until it is clear which server
    /// holds them, except for items that need a lease. Call it before the first input.
    ///
    /// # Panics
    /// After the first input.
    pub fn leftovers(&mut self, items: &[ItemRef], now: Time) {
        self.parts.base.cx.now = now;
        self.parts.items.adopt_leftovers(&mut self.parts.base, items);
    }

    /// Records that processes which an earlier generation started for its items may still run here,
    /// under the leases of that time. No lease is released before those have ended. Call it before
    /// the first input, and after [`Node::set_longest_lease`].
    pub fn set_commands_left(&mut self) {
        self.parts.base.leases.set_commands_left(&self.parts.base.cx);
    }

    /// Sets how many commands (processes of `flip run`) run here for each item, for the status.
    pub fn set_commands(&mut self, commands: BTreeMap<ItemId, usize>) {
        self.parts.set_host_state(HostState::RunningCommands(commands));
    }

    /// Reports that a command of an item has failed right after its start. It takes effect with the
    /// next input.
    pub fn command_failed(&mut self, item: ItemId, why: String, now: Time) {
        if let Some(at) = self.parts.base.cx.find_item(item) {
            self.parts.items.on_command_failed(&self.parts.base, at, why, now);
        }
    }

    /// Reports after which delay a running `alive` hook wants to be called again. If the hook then
    /// ends with an error, the delay applies to its retry (a script's `flip.later`). If it
    /// succeeds, the delay applies to the next call of `observe`, the hook that checks whether the
    /// item is still present. [`Input::HookDone`] must follow.
    #[doc(hidden)]
    pub fn request_delay(&mut self, hook: u64, delay: Duration) {
        self.parts.items.table.request_delay(hook, delay);
    }

    /// Returns an item for which the driver is to call `observe`, and then [`Node::observed`].
    #[doc(hidden)]
    pub fn poll_observation(&mut self) -> Option<(ItemId, ItemRef)> {
        self.parts.next_monitored_item()
    }

    /// Reports whether `observe` has found an item; none if it has failed. [`Input::Timeout`] must
    /// follow.
    #[doc(hidden)]
    pub fn observed(&mut self, item: ItemId, present: Option<bool>, now: Time) {
        if let Some(at) = self.parts.base.cx.find_item(item) {
            self.parts.items.on_observe_result(&mut self.parts.base, at, present, now);
        }
    }

    /// Sets which servers are still draining connections of items that have moved, for the status.
    pub fn set_draining_connections(&mut self, draining: &[DrainingConnections]) {
        self.parts.set_host_state(HostState::DrainingConnections(draining));
    }
}

/// The agreement on the voters. It needs a driver that stores a voter's state.
impl Node {
    /// Makes this node take part in the agreement on the voters, with the state from its disk. If
    /// one node does not take part, all members change their voters as older releases do. Call it
    /// before the first input, and after [`Node::set_catalog`] and [`Node::set_longest_lease`].
    pub fn set_voter_state(&mut self, stored: &StoredVoterState) {
        self.parts.restore_voter_state(stored);
    }

    /// Returns the bytes that must replace the stored state in one step. There is one write at a
    /// time.
    pub fn poll_voter_state(&mut self) -> Option<Vec<u8>> {
        self.parts.voters.as_mut()?.take_write()
    }

    /// Reports the end of that write. It is an input like those of [`Node::handle`].
    pub fn voter_state_written(&mut self, succeeded: bool, now: Time) {
        self.handle_input(NodeInput::VoterStateStored { succeeded }, now);
    }
}

/// Translates a released input.
pub fn internal_input(input: Input<'_>) -> NodeInput<'_> {
    match input {
        Input::Timeout => NodeInput::Timeout,
        Input::Leave => NodeInput::Leave,
        Input::Command { asker, command } => NodeInput::Command { request: asker, command },
        Input::Stored { id, result } => NodeInput::CatalogStored { id, result },
        Input::HookDone { hook, result } => NodeInput::HookDone { hook, result, delay: None },
        Input::CheckDone { id, result } => {
            NodeInput::Checked { id, result: result.map_err(CheckFault::Failed) }
        }
        Input::Looked { item, answered } => NodeInput::Probed { item, answered },
        Input::Answered { id, text } => NodeInput::QueryAnswered { id, text },
        Input::Say { to, topic, data } => NodeInput::SendMessage { to, topic, data },

        // The other inputs are the same in both.
        Input::Suspended { by } => NodeInput::Suspended { by },
        Input::Datagram { from, data } => NodeInput::Datagram { from, data },
        Input::Unreachable { addr } => NodeInput::Unreachable { addr },
        Input::StreamRequest { conn, data } => NodeInput::StreamRequest { conn, data },
        Input::StreamReply { data } => NodeInput::StreamReply { data },
        Input::StreamFailed { to, fault } => NodeInput::StreamFailed { to, fault },
        Input::LookedUp { name, result } => NodeInput::LookedUp { name, result },
        Input::Refreshed { id, gone } => NodeInput::Refreshed { id, gone },
        Input::Checked { id, result } => NodeInput::Checked { id, result },
        Input::WitnessAnswered { nonce } => NodeInput::WitnessAnswered { nonce },
        Input::Observed { item, present } => NodeInput::Observed { item, present },
        Input::Usable { item, trouble } => NodeInput::Usable { item, trouble },
        Input::Preparing { item, runs } => NodeInput::Preparing { item, runs },
        Input::Quiet { item, on } => NodeInput::Quiet { item, on },
        Input::SameMac { item, with } => NodeInput::SameMac { item, with },
        Input::HostHas { item, found } => NodeInput::HostHas { item, found },
        Input::Conflict { item, with, give_up } => NodeInput::Conflict { item, with, give_up },
        Input::Confirmed { item, by, answered } => NodeInput::Confirmed { item, by, answered },
        Input::OwnAddress { present } => NodeInput::OwnAddress { present },
    }
}

/// Translates an output; none if it has no released variant.
pub fn released_output(output: NodeOutput) -> Option<Output> {
    Some(match output {
        NodeOutput::Datagram { to, data } => Output::Datagram { to, data },
        NodeOutput::Stream { to, data } | NodeOutput::Poll { to, data } => Output::Stream { to, data },
        NodeOutput::StreamReply { conn, data } => Output::StreamReply { conn, data },
        NodeOutput::Lookup { .. } | NodeOutput::Alert(_) => return None,
        NodeOutput::Store(write) => released_write(write)?,
        NodeOutput::Effect(effect) => released_effect(effect)?,
        NodeOutput::Response { request, result } => match result {
            Err(late) if late.kind == FailureKind::Late => {
                Output::Late { asker: request, how_far: late.message }
            }
            result => Output::Done { asker: request, result: result.map_err(|failure| failure.message) },
        },
        NodeOutput::Stopped(StopReason::Left | StopReason::Removed) => Output::Left,
        NodeOutput::Stopped(StopReason::Duplicate(other)) => Output::Refused { other },
    })
}

fn released_write(write: StateWrite) -> Option<Output> {
    Some(match write {
        StateWrite::Generation(generation) => Output::StoreGeneration(generation),
        StateWrite::LongestLease(lease) => Output::StoreLease(lease),
        StateWrite::Keys(keys) => Output::StoreKeys(keys),
        StateWrite::Flags(flags) => Output::StoreMarks(flags),
        StateWrite::Catalog { id, bytes, whole } => Output::StoreCatalog { id, bytes, whole },
        StateWrite::LoadedFile(_)
        | StateWrite::VoterState(_)
        | StateWrite::LongestStop(_)
        | StateWrite::Bans(_)
        | StateWrite::Definitions(_) => return None,
    })
}

fn released_effect(effect: Effect) -> Option<Output> {
    Some(match effect {
        Effect::Config(config) => Output::Config(Arc::new(config.to_config())),
        Effect::Event(event) => Output::Event(event),
        Effect::Hook(call) => Output::Hook(call),
        Effect::Post(call) => Output::Post(call),
        Effect::Cancel { hook } => Output::Cancel { hook },
        Effect::Refresh(call) => Output::Refresh(call),
        Effect::Check(call) => Output::Check(call),
        Effect::StopAnnouncing { item } => Output::Hush { item },
        Effect::Probe { item } => Output::Look { item },
        Effect::PingWitness { nonce } => Output::PingWitness { nonce },
        Effect::Message { from, topic, data } => Output::Heard { from, topic, data },
        Effect::Monitor { .. }
        | Effect::ProbeResources { .. }
        | Effect::InspectHost { .. }
        | Effect::Query { .. } => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, ConfigOverrides, ConfigSource};
    use crate::interface::Alert;

    #[test]
    fn an_output_without_a_released_variant_does_not_hide_the_next_one() {
        let source = ConfigSource { file: "test", text: r#"{"servers": {"a": {"ip": "192.0.2.1"}}}"# };
        let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
        let config = config::load(&source, &overrides).expect("a valid config").config;
        let start = Start { generation: 1, seed: [7; 32], keys: None };
        let mut node = Node::new(Arc::new(config), start, Time::from_millis(1));
        while node.poll_output().is_some() {}

        node.parts.base.cx.emit(Alert::NoQuorum { missing: Vec::new(), listed: Vec::new() });
        node.parts.base.cx.emit(StateWrite::Generation(2));
        assert!(matches!(node.poll_output(), Some(Output::StoreGeneration(2))));
    }
}
