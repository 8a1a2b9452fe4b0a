//! The parts of a node, and the path of every input through them. `NodeParts::handle` takes an
//! input (a datagram, a timeout, a command, the result of a hook) through four stages:
//!
//! 1. `prepare_input` sets the clock, and ends the leases that are over.
//! 2. The part that the input is for changes its state.
//! 3. The items learn what has changed. Lower parts cannot call them, and queue *pending changes*
//!    instead.
//! 4. `settle` counts the quorum, runs the steps of the items, and sends the messages. Inputs
//!    that arrive together, such as the results of many hooks, share this stage.
//!
//! The driver then fetches the results with `NodeParts::poll_output`. `replica` manages this node's
//! copy of the catalog.

mod agreement;
mod commands;
mod dispatch;
mod liveness;
mod outputs;
mod receive;
mod state_merge;
mod streams;
mod timers;

use std::sync::Arc;

use crate::base::event::Event;
use crate::base::time::Time;
use crate::config::Config;
use crate::interface::StateWrite;
use crate::interface::{HostState, Input};
use crate::node::discovery::Discovery;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::partial_cut::PartialCut;
use crate::node::replica::ReplicaManager;
use crate::node::voters::VoterAgreement;

/// The parts of a node. Each one knows only those before it.
pub(crate) struct NodeParts {
    pub(crate) base: LowerLayers,
    pub(crate) items: Items,
    pub(crate) replica: ReplicaManager,
    /// The agreement on who votes. None in a node whose driver does not store a voter's state: such
    /// a node takes the voters from its config, by rule R9.
    pub(crate) voters: Option<VoterAgreement>,
    pub(super) discovery: Discovery,
    pub(super) partial_cut: PartialCut,
    pub(super) was_asked_to_leave: bool,
}

/// Whether the other servers make a change of the config too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConfigChange {
    /// It comes from the catalog.
    Shared,
    /// It comes from this server's file or resolver.
    Own,
}

impl NodeParts {
    /// Handles inputs that have arrived together, and settles once for all of them.
    pub(crate) fn handle<'a>(&mut self, inputs: impl IntoIterator<Item = Input<'a>>, now: Time) {
        let mut must_settle = false;
        for input in inputs {
            must_settle |= self.route(input, now);
        }
        if must_settle {
            self.settle();
        }
    }

    /// Takes an input through the first three stages. Returns whether the node has to settle.
    fn route(&mut self, input: Input<'_>, now: Time) -> bool {
        // The driver repeats this input in each turn of its loop, so it skips the other stages.
        if let Input::Host(state) = input {
            self.set_host_state(state);
            return false;
        }

        let must_settle = self.prepare_input(now);
        let Self { base, items, replica, .. } = self;
        match input {
            Input::Timeout => self.run_timers(),
            Input::Suspended { by } => items.on_suspended(base, by),
            Input::Leave => self.on_leave(),
            Input::Command { request, command } => self.on_command(request, &command),
            Input::Change { request, command, options } => {
                self.on_catalog_command(request, &command, options)
            }
            Input::ItemCommand { request, item, action } => self.on_item_command(request, &item, action),
            Input::ForceQuorum { request } => self.on_force_quorum(request),
            Input::VouchForSeeds => self.discovery.vouch_for_seeds(),
            Input::FileQueued => replica.on_file_queued(),
            Input::Config(config) => {
                // `switch_config` ends with `settle`, so the last stages are not repeated below.
                let config = replica.with_resolved_hosts(config);
                self.switch_config(config, ConfigChange::Own);
                return false;
            }

            Input::Datagram { from, data } => {
                // A refused datagram changes nothing, so a flood of them must not cost a `settle`
                // each. The exception is if `prepare_input` has found something to do.
                let is_accepted = self.on_datagram(from, data);
                if !is_accepted && !must_settle {
                    return false;
                }
            }
            Input::Unreachable { addr } => {
                let (addr, _) = base.cx.channel.paths.origin(addr);
                base.members.on_unreachable(&mut base.cx, addr);
                self.discovery.on_unreachable(addr, now);
            }
            Input::PortClosed { addr } => self.discovery.on_port_closed(addr, now),
            Input::StreamRequest { conn, data } => self.on_stream_request(conn, data),
            Input::StreamReply { data } => self.on_stream_reply(data),
            Input::StreamFailed { to, fault } => base.members.on_stream_failed(&mut base.cx, to, &fault),
            Input::LookedUp { name, result } => {
                base.members.seeds.on_lookup(&mut base.cx, &name, &result);
                // A DNS answer may yield a new config, with another address for a server.
                if let Some(config) = replica.on_lookup_result(base, &name, result) {
                    items.apply_pending_changes(base);
                    self.prepare_input(now);
                    self.switch_config(config, ConfigChange::Own);
                }
            }

            Input::CatalogStored { id, result } => self.on_catalog_stored(id, result),
            Input::VoterStateStored { succeeded } => {
                if let Some(voters) = &mut self.voters {
                    voters.on_written(base, succeeded);
                }
            }

            Input::HookDelay { hook, delay } => items.table.request_delay(hook, delay),
            Input::HookDone { hook, result } => items.on_hook_done(base, hook, result),
            Input::Refreshed { id, gone } => items.on_refreshed(base, id, &gone),
            Input::Checked { id, result } => {
                items.fitness.on_check_done(base, &mut items.table, &items.assignment, id, result)
            }
            Input::Monitored { item, present } => {
                if let Some(at) = base.cx.find_item(item) {
                    items.on_observe_result(base, at, present, now);
                }
            }
            Input::ResourcesProbed { item, copies } => items.on_resources_probed(base, item, copies),
            Input::ServiceSeen { item, sight } => items.on_service_seen(base, item, sight),
            Input::HostInspected { id, findings } => replica.on_host_inspected(base, items, id, findings),
            Input::Probed { item, answered } => items.on_probed(base, item, answered),
            Input::WitnessAnswered { nonce } => base.members.witness.on_pong(nonce),
            Input::QueryAnswered { id, text } => replica.on_program_response(id, text),
            Input::SendMessage { to, topic, data } => base.members.relay(&mut base.cx, to, topic, data),

            // The rest are findings of the systems (the handlers of items) about this host.
            Input::Observed { item, present } => items.on_observed(base, item, present),
            Input::Usable { item, trouble } => {
                items.fitness.on_link_report(base, &mut items.table, item, trouble)
            }
            Input::Declares(systems) => {
                items.fitness.on_program_systems(base, &mut items.table, &items.assignment, systems);
                replica.end_participation(base);
                replica.publish_priority(base);
            }
            Input::Serves { system, fault } => {
                items.fitness.on_system_report(base, &mut items.table, system, fault)
            }
            Input::Preflight { item, result } => {
                items.fitness.on_preflight(base, &mut items.table, item, result)
            }
            Input::Preparing { item, runs } => match base.cx.find_item(item) {
                Some(at) if runs => items.fitness.begin_notify_wait(base, &mut items.table, at),
                Some(at) => items.fitness.end_notify_wait(&mut items.table, at),
                None => {}
            },
            Input::Probing { item } => items.on_probing(base, item),
            Input::CommandFailed { item, why } => {
                if let Some(at) = base.cx.find_item(item) {
                    items.on_command_failed(base, at, why, now);
                }
            }
            Input::TaskFailed { item, why } => {
                if let Some(at) = base.cx.find_item(item) {
                    items.on_task_failed(base, at, why, now);
                }
            }
            Input::Resigned { item } => {
                if let Some(at) = base.cx.find_item(item) {
                    items.on_resigned(at);
                }
            }
            Input::Quiet { item, on } => items.host.on_no_arp_link(base, item, on),
            Input::SameMac { item, with } => items.on_same_mac(base, item, with),
            Input::HostHas { item, found } => items.on_host_item(base, item, found),
            Input::Conflict { item, with, give_up } => items.on_conflict(base, item, with, give_up),
            Input::Confirmed { item, by, answered } => items.on_confirmed_by(base, item, by, answered),
            Input::OwnAddress { present } => items.on_own_address(base, present),
            Input::Host(_) => unreachable!("it was handled above"),
        }

        self.items.apply_pending_changes(&mut self.base);
        true
    }

    /// Sets the clock, and first of all ends leases that are over. Returns true if a lease may have
    /// ended or there was a stall, so that the node has to settle whatever the input is.
    fn prepare_input(&mut self, now: Time) -> bool {
        self.base.cx.now = now;
        let ended = self.items.check_leases_if_due(&mut self.base);
        let stalled = self.base.members.detect_stall(&mut self.base.cx);
        self.base.cx.timers.begin(now);
        if stalled {
            // A running health check may have missed its answer during the stall.
            self.items.fitness.invalidate_running_checks();
        }
        ended || stalled
    }

    /// Does everything that follows from an input: counts the quorum, takes the next steps of the
    /// items, and sends the messages.
    fn settle(&mut self) {
        // SWIM is the gossip protocol by which the members find and monitor each other.
        self.process_swim_outputs();
        self.outlast_copy();
        self.advance_voter_agreement();

        let Self { base, items, replica, voters, partial_cut, .. } = self;
        items.apply_pending_changes(base);

        // An item or a server that the config no longer has is kept as a *leftover* for as long as
        // it is needed, for example until the item is released here. A step may end that need. The
        // config is then applied again without the leftover, which needs steps again.
        loop {
            base.members.update_quorum(&mut base.cx);
            partial_cut.update(base);
            base.gossip.publish_witness_state(&mut base.cx, &base.members);
            items.apply_pending_changes(base);

            update_leave_hold(base, replica, voters.as_ref());

            items.step_all(base);
            if !replica.can_drop_leftovers(base, items, base.cx.now) {
                break;
            }
            replica.apply_config(base, items);
        }

        if items.assignment.take_has_new_placement() {
            replica.schedule_balancing(base, items);
        }

        replica.poll_inquiries(base, items);
        items.send_new_releases(base);
        base.gossip.store_flags(&mut base.cx);
        base.leases.set_unclean(base.gossip.unclean_items());
        if let Some(bytes) = base.cx.definitions.take_unstored() {
            base.cx.emit(StateWrite::Definitions(bytes));
        }
        base.flush();

        #[cfg(any(test, feature = "sweeps"))]
        self.validate();
    }

    pub(super) fn set_host_state(&mut self, state: HostState<'_>) {
        let LowerLayers { cx, gossip, leases, .. } = &mut self.base;
        match state {
            HostState::Fenced(is_fenced) => leases.set_fenced(cx, is_fenced),
            HostState::LeaseStored(is_stored) => leases.set_persistent(is_stored),
            HostState::RunningCommands(commands) => leases.commands = commands,
            HostState::DrainingConnections(draining) => gossip.set_draining_connections(cx, draining),
        }
    }

    fn on_catalog_stored(&mut self, id: u64, result: Result<(), String>) {
        let Some(written) = self.replica.on_stored(&mut self.base, id, result) else { return };
        if written.apply_now {
            self.adopt_due_config();
        }
        self.replica.replicate_batch(&mut self.base, written);
        self.schedule_voter_agreement();

        #[cfg(any(test, feature = "sweeps"))]
        self.validate_catalog();
    }

    /// Switches to the config that follows from the catalog, once it is due.
    fn adopt_due_config(&mut self) {
        let Some(config) = self.replica.due_config(&mut self.base) else { return };
        self.prepare_input(self.base.cx.now);

        let change = if self.replica.take_file_change() { ConfigChange::Own } else { ConfigChange::Shared };
        self.switch_config(config, change);
    }

    /// Switches to another config, and then settles. Only what has changed is touched.
    fn switch_config(&mut self, config: Arc<Config>, change: ConfigChange) {
        // In a large cluster, a change that all servers make is not announced to each of them,
        // which would take a datagram for each pair.
        let is_announced_to_few =
            change == ConfigChange::Shared && self.base.members.expect_shared_change(&self.base.cx);

        // The new config may have lost systems that a program which embeds flip has declared for
        // this server. Note those systems first, so that `restore_participation` can add them
        // again.
        self.replica.note_participation(&self.base.cx);
        let may_files_differ = self.replica.note_file();
        let (base, old) = (&mut self.base, &self.replica.adoption.wanted);
        let redefined = base.leases.update_definitions(&mut base.cx, old, &config);
        self.items.former.on_config(base, (old, &config), may_files_differ);

        let what = self.replica.set_wanted_config(config);
        self.replica.apply_config(&mut self.base, &mut self.items);
        self.items.on_definitions_changed(&mut self.base, &redefined);
        self.replica.restore_participation(&mut self.base);
        if change == ConfigChange::Own {
            self.items.table.schedule_all();
        }

        self.schedule_voter_agreement();
        self.base.cx.event(Event::ConfigChanged { what });
        self.base.gossip.announce_config(&mut self.base.cx, &mut self.base.members, is_announced_to_few);
        self.settle();
    }
}

/// Makes a leaving node hold its leave message back while the others need its vote, or while its
/// removal from the config is not finished.
fn update_leave_hold(base: &mut LowerLayers, replica: &ReplicaManager, voters: Option<&VoterAgreement>) {
    let is_handing_over = voters.is_some_and(|voters| voters.is_handing_over(base));
    let must_delay_stop = voters.is_some_and(|voters| voters.must_delay_stop(base, replica));

    if let Some(leaving) = &mut base.members.leaving {
        let awaits_removal = base.cx.config.my().retired && (replica.awaits_majority() || is_handing_over);
        leaving.holds_back_leave_message = must_delay_stop || awaits_removal;
    }
}
