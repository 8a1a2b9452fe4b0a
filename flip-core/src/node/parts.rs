//! The parts of a node, and the path of every input through them. `NodeParts::handle` takes an
//! input (a datagram, a timeout, a command, the result of a hook) through four stages:
//!
//! 1. `prepare_input` sets the clock, and ends the leases that are over.
//! 2. The part that the input is for changes its state.
//! 3. The items learn what has changed. Lower parts cannot call them, and queue *pending changes*
//!    instead.
//! 4. `settle` counts the quorum, runs the state machines of the items (their *steps*), and sends
//!    the messages.
//!
//! The driver, which does all I/O, then fetches the results with `NodeParts::next_output`. The
//! *catalog* is the replicated config, and `replica` manages this node's copy of it.

mod dispatch;
mod receive;

use std::sync::Arc;

use crate::base::event::Event;
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::MergeScope;
use crate::config::Config;
use crate::interface::{Effect, HostState, NodeInput, NodeOutput, StateWrite, StopReason};
use crate::io::Command;
use crate::node::channel::ctx::NodeTimer;
use crate::node::discovery::{ClusterParts, Discovery};
use crate::node::gossip::script_facts::ScriptFactUpdate;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::voters::VoterAgreement;

/// The parts of a node. Each one knows only those before it.
pub(crate) struct NodeParts {
    pub(crate) base: LowerLayers,
    pub(crate) items: Items,
    pub(crate) replica: ReplicaManager,
    /// The agreement on who votes. None in a node whose driver does not store a voter's state: such
    /// a node takes the voters from its config, as release 0.1.0 does (rule R9).
    pub(crate) voters: Option<VoterAgreement>,
    pub(super) discovery: Discovery,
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
    /// Handles one input completely.
    pub(crate) fn handle(&mut self, input: NodeInput<'_>, now: Time) {
        // The driver repeats this input in each turn of its loop, so it skips the other stages.
        if let NodeInput::Host(state) = input {
            return self.set_host_state(state);
        }

        let late = self.prepare_input(now);
        let Self { base, items, replica, .. } = self;
        match input {
            NodeInput::Timeout => self.run_timers(),
            NodeInput::Suspended { by } => items.on_suspended(base, by),
            NodeInput::Leave => self.on_leave(),
            NodeInput::Command { request, command } => self.on_command(request, &command),
            NodeInput::ReplaceConfig { request, command } => {
                replica.on_file_command(base, request, &command, MergeScope::Everything);
            }
            NodeInput::ForceQuorum { request } => {
                let handled =
                    self.with_discovery(|discovery, parts| discovery.on_force_quorum(parts, request));
                if handled.is_none() {
                    self.base.cx.complete_command(request, Err("this node has no voter set".into()));
                }
            }
            NodeInput::Config(config) => {
                let config = replica.with_resolved_hosts(config);
                return self.switch_config(config, ConfigChange::Own);
            }

            NodeInput::Datagram { from, data } => {
                // A refused datagram changes nothing, so a flood of them must not cost a `settle`
                // each. The exception is if `prepare_input` has found something to do.
                let is_accepted = self.on_datagram(from, data);
                if !is_accepted && !late {
                    return;
                }
            }
            NodeInput::Unreachable { addr } => {
                let (addr, _) = base.cx.channel.paths.origin(addr);
                base.members.on_unreachable(&mut base.cx, addr);
                self.discovery.on_port_closed(addr, now);
            }
            NodeInput::StreamRequest { conn, data } => self.on_stream_request(conn, data),
            NodeInput::StreamReply { data } => self.on_stream_reply(data),
            NodeInput::StreamFailed { to, fault } => base.members.on_stream_failed(&mut base.cx, to, &fault),
            NodeInput::LookedUp { name, result } => {
                base.members.seeds.on_lookup(&mut base.cx, &name, &result);
                if let Some(config) = replica.on_lookup_result(base, &name, result) {
                    items.apply_pending_changes(base);
                    self.prepare_input(now);
                    self.switch_config(config, ConfigChange::Own);
                }
            }

            NodeInput::CatalogStored { id, result } => self.on_catalog_stored(id, result),
            NodeInput::VoterStateStored { succeeded } => {
                if let Some(voters) = &mut self.voters {
                    voters.on_written(base, succeeded);
                }
            }

            NodeInput::HookDone { hook, result, delay } => {
                if let Some(delay) = delay {
                    items.table.request_delay(hook, delay);
                }
                items.on_hook_done(base, hook, result);
            }
            NodeInput::Refreshed { id, gone } => items.on_refreshed(base, id, &gone),
            NodeInput::Checked { id, result } => items.on_check_done(base, id, result),
            NodeInput::Monitored { item, present } => {
                if let Some(at) = base.cx.find_item(item) {
                    items.on_monitored(base, at, present, now);
                }
            }
            NodeInput::Probed { item, answered } => items.on_probed(base, item, answered),
            NodeInput::WitnessAnswered { nonce } => base.members.witness.on_pong(nonce),
            NodeInput::QueryAnswered { id, text } => replica.on_program_response(id, text),
            NodeInput::SendMessage { to, topic, data } => base.members.relay(&mut base.cx, to, topic, data),

            NodeInput::Observed { item, present } => items.on_observed(base, item, present),
            NodeInput::Usable { item, trouble } => items.on_usable(base, item, trouble),
            NodeInput::Preflight { item, result } => items.on_preflight(base, item, result),
            NodeInput::Preparing { item, runs } => {
                if let Some(at) = base.cx.find_item(item) {
                    items.on_preparing(base, at, runs);
                }
            }
            NodeInput::CommandFailed { item, why } => {
                if let Some(at) = base.cx.find_item(item) {
                    items.on_command_failed(base, at, why, now);
                }
            }
            NodeInput::Resigned { item } => {
                if let Some(at) = base.cx.find_item(item) {
                    items.on_resigned(at);
                }
            }
            NodeInput::Quiet { item, on } => items.on_no_arp_link(base, item, on),
            NodeInput::SameMac { item, with } => items.on_same_mac(base, item, with),
            NodeInput::HostHas { item, found } => items.on_host_item(base, item, found),
            NodeInput::Conflict { item, with, give_up } => items.on_conflict(base, item, with, give_up),
            NodeInput::Confirmed { item, by, answered } => items.on_confirmed_by(base, item, by, answered),
            NodeInput::OwnAddress { present } => items.on_own_address(base, present),
            NodeInput::Host(_) => unreachable!("it was handled above"),
        }

        self.items.apply_pending_changes(&mut self.base);
        self.settle();
    }

    /// Returns the next output: first those of the common queue, then the requests that single
    /// parts have queued for the driver.
    pub(crate) fn next_output(&mut self) -> Option<NodeOutput> {
        match self.base.cx.outputs.pop_front() {
            // The membership reports every departure as `Left`, because it does not know the cause.
            Some(NodeOutput::Stopped(StopReason::Left)) => Some(NodeOutput::Stopped(self.leave_reason())),
            Some(output) => Some(output),
            None => self.next_queued_output(),
        }
    }

    fn next_queued_output(&mut self) -> Option<NodeOutput> {
        if let Some(name) = self.replica.lookups.queued.pop_front() {
            return Some(NodeOutput::Lookup { name });
        }
        if let Some(bytes) = self.voters.as_mut().and_then(VoterAgreement::take_write) {
            return Some(StateWrite::VoterState(bytes).into());
        }
        if let Some((id, text)) = self.replica.joins.new_queries.pop_front() {
            return Some(Effect::Query { id, text }.into());
        }
        let (id, item) = self.next_monitored_item()?;
        Some(Effect::Monitor { id, item }.into())
    }

    /// Returns an item whose `observe` is due, and that is still in the config.
    pub(super) fn next_monitored_item(&mut self) -> Option<(ItemId, ItemRef)> {
        while let Some(id) = self.items.table.due_observations.pop_front() {
            if let Some(item) = self.base.cx.find_item(id) {
                return Some((id, item));
            }
        }
        None
    }

    /// Returns why this node has sent its leave message.
    fn leave_reason(&self) -> StopReason {
        if self.was_asked_to_leave {
            StopReason::Left
        } else if self.replica.adoption.was_forgotten {
            StopReason::Forgotten
        } else {
            StopReason::Removed
        }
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

    fn on_leave(&mut self) {
        self.was_asked_to_leave = true;
        self.items.leave(&mut self.base);

        if let Some(voters) = &mut self.voters {
            voters.is_due = true;
            if self.base.cx.config.forget_after.is_none() {
                voters.stop_at.get_or_insert(self.base.cx.now + limits::HANDOVER_TIMEOUT);
            }
        }
    }

    fn on_catalog_stored(&mut self, id: u64, result: Result<(), String>) {
        let Some(written) = self.replica.on_stored(&mut self.base, id, result) else { return };
        if written.apply_now {
            self.adopt_due_config();
        }
        self.replica.replicate_batch(&mut self.base, written);
        self.wake_voters();
    }

    /// Switches to another config. Only what has changed is touched.
    fn switch_config(&mut self, config: Arc<Config>, change: ConfigChange) {
        // In a large cluster, a change that all servers make is not announced to each of them,
        // which would take a datagram for each pair.
        let tells_few =
            change == ConfigChange::Shared && self.base.members.expect_shared_change(&self.base.cx);

        self.replica.note_participation();
        let what = self.replica.set_wanted_config(config);
        self.replica.apply_config(&mut self.base, &mut self.items);
        self.replica.restore_participation(&mut self.base);

        self.wake_voters();
        self.base.cx.event(Event::ConfigChanged { what });
        self.base.gossip.announce_config(&mut self.base.cx, &mut self.base.members, tells_few);
        self.settle();
    }

    /// Sets the clock, and first of all ends leases that are over. Returns true if a lease may have
    /// ended or the event loop was late, so that the node has to settle whatever the input is.
    fn prepare_input(&mut self, now: Time) -> bool {
        self.base.cx.now = now;
        let ended = self.items.check_leases_if_due(&mut self.base);
        let stalled = self.base.members.detect_stall(&mut self.base.cx);
        self.base.cx.timers.begin(now);
        if stalled {
            self.items.invalidate_running_checks();
        }
        ended || stalled
    }

    /// Does everything that follows from an input: counts the quorum, takes the next steps of the
    /// items, and sends the messages.
    fn settle(&mut self) {
        self.drain_swim();
        self.advance_voters();

        let Self { base, items, replica, voters, .. } = self;
        items.apply_pending_changes(base);

        // Steps may release the last item of an earlier config, and the config without it needs
        // steps again.
        loop {
            base.members.update_quorum(&mut base.cx);
            items.apply_pending_changes(base);

            let is_handing_over = voters.as_ref().is_some_and(|voters| voters.is_handing_over(base));
            let delays_stop = voters.as_ref().is_some_and(|voters| voters.delays_stop(base, replica));
            // A leaving node holds its leave message back while its vote or its removal from the
            // config still needs it.
            if let Some(leaving) = &mut base.members.leaving {
                let awaits_removal =
                    base.cx.config.my().retired && (replica.awaits_majority() || is_handing_over);
                leaving.awaits_edit = delays_stop || awaits_removal;
            }

            items.step_all(base);
            if !replica.can_drop_leftovers(base, items, base.cx.now) {
                break;
            }
            replica.apply_config(base, items);
        }

        if std::mem::take(&mut items.table.has_new_placement) {
            replica.schedule_balancing(base);
        }

        items.send_new_releases(base);
        base.gossip.store_flags(&mut base.cx);
        base.flush();
    }
}

/// Timers, commands and the catalog.
impl NodeParts {
    /// Runs everything that is due.
    fn run_timers(&mut self) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        members.renew_session(cx);
        members.swim.handle_timeout(cx.now);
        members.pings.give_up(members.pong_timeout(cx), cx.now);

        while let Some((timer, _)) = self.base.cx.timers.pop_due(self.base.cx.now) {
            self.on_timer(timer);
            self.items.apply_pending_changes(&mut self.base);
        }
    }

    /// Hands a timer to the part that set it.
    fn on_timer(&mut self, timer: NodeTimer) {
        let Self { base, items, replica, .. } = self;
        let LowerLayers { cx, members, gossip, .. } = base;
        match timer {
            NodeTimer::Case(server) => members.advance_case(cx, server),
            NodeTimer::ProbeTimeout(server) => members.on_probe_timeout(cx, server),
            NodeTimer::Witness => members.poll_witness(cx),
            NodeTimer::ProbeTurn(server) => members.on_probe_timer(cx, server),
            NodeTimer::Greet => {
                members.discover_peers(cx);
                gossip.repeat_first_state_request(cx, members);
                replica.start_due_lookups(base);
                self.with_discovery(Discovery::advance);
            }
            NodeTimer::Discovery => {
                self.with_discovery(Discovery::advance);
            }
            NodeTimer::Seeds => members.on_seed_timer(cx),
            NodeTimer::StallProbe => members.probe_voters_after_stall(cx),
            NodeTimer::NeverSeen => members.open_never_seen_cases(cx),
            NodeTimer::Verdict(server) => members.retransmit_verdict(cx, server),
            NodeTimer::Leave => members.retransmit_leave(cx),

            NodeTimer::Facts => gossip.repeat_facts(cx, members),
            NodeTimer::MissingFacts => gossip.fetch_missing_facts(cx, members),
            NodeTimer::PathReport => cx.send_path_reports(|server| members.has_left(server)),
            NodeTimer::TransportProbe => gossip.run_path_timer(cx, members),
            NodeTimer::Flags => gossip.send_flags(cx, members),
            NodeTimer::ScriptFacts => gossip.send_script_facts_to_all(cx, members),
            NodeTimer::Keys => gossip.retransmit_ring(cx, members),
            NodeTimer::RetireKeys => {
                cx.channel.seals.retire();
                cx.drop_former_secret(members.has_quorum);
            }

            NodeTimer::Versions => items.choose_versions(base),
            NodeTimer::Fragments => cx.run_fragment_timer(),
            NodeTimer::Digest => {
                // In a large cluster, the others presume that this node has followed each change.
                if cx.is_large_cluster() && replica.is_left_behind() {
                    gossip.send_digest_to_all(cx, members);
                }
                if let Some(server) = gossip.on_digest_timer(cx, members) {
                    self.send_digest(server);
                }
            }

            NodeTimer::DeferredPlacement | NodeTimer::HoldDownEnd => items.compute_placement(base),
            // The timer only wakes the node: `settle` publishes the facts at the end of each input.
            NodeTimer::PublishFacts => {}
            NodeTimer::Handover | NodeTimer::OwnAddress | NodeTimer::StepAll => items.table.schedule_all(),
            NodeTimer::Lease => items.on_lease_timer(base),
            NodeTimer::Item(item) => items.on_item_timer(item, base.cx.now),
            NodeTimer::ContinueSteps => items.table.queue.allow_next_batch(),
            NodeTimer::WarmUpEnd => items.end_warm_up(),
            NodeTimer::Check(check) => items.on_check_timer(base, check),
            NodeTimer::LinkRecovery => items.run_link_timer(base),
            NodeTimer::Stay => {
                let stays = items.collect_stay_updates(base);
                if !stays.is_empty() {
                    replica.record_stays(base, &stays);
                }
            }

            NodeTimer::OverdueRenewals => {
                base.leases.suspect_overdue_holders(&mut base.cx, &mut base.members)
            }
            NodeTimer::Balance => replica.balance_homes(base, items),
            NodeTimer::Voters => self.wake_voters(),
            NodeTimer::DropLeftovers => replica.run_adoption_timer(base, items),
            NodeTimer::Catalog => {
                replica.retransmit_pushes(base);
                replica.drive_pull(base);
                self.adopt_due_config();
                self.replica.continue_catalog(&mut self.base);
            }
        }
    }

    /// Switches to the config that follows from the catalog, once it is due.
    fn adopt_due_config(&mut self) {
        let Some(config) = self.replica.due_config(&mut self.base) else { return };
        self.prepare_input(self.base.cx.now);

        let change = if self.replica.take_file_change() { ConfigChange::Own } else { ConfigChange::Shared };
        self.switch_config(config, change);
    }

    /// Runs a command and answers it. Key changes and edits are answered later, by their parts.
    fn on_command(&mut self, asker: u64, command: &Command) {
        let Self { base, items, replica, .. } = self;
        let LowerLayers { cx, members, gossip, .. } = base;
        let (plain, force) = command.split_force();

        let result = match plain {
            Command::Drain { server } => gossip.drain(cx, members, server, true),
            Command::Undrain { server } => gossip.drain(cx, members, server, false),
            Command::ConfirmReleased { item } => gossip.confirm_released(cx, members, item),
            Command::SetFact { key, value } => {
                let fact = ScriptFactUpdate::Fact { key: key.clone(), value: value.clone() };
                let result = gossip.apply_script_fact_update(cx, members, fact);
                return cx.complete_command(asker, result);
            }
            Command::SetActive { active, reason } => {
                let active = ScriptFactUpdate::Active { active: *active, reason: reason.clone() };
                let result = gossip.apply_script_fact_update(cx, members, active);
                return cx.complete_command(asker, result);
            }
            Command::Retry { item } => items.retry(base, item),
            Command::Reloaded { result } => {
                cx.event(Event::Reloaded { result: result.clone() });
                result.clone()
            }
            Command::Asked { by, from, what, result } => {
                cx.event(Event::Asked {
                    by: by.clone(),
                    from: from.clone(),
                    what: what.clone(),
                    result: result.clone(),
                });
                Ok(String::new())
            }
            Command::Announce { item } => items.announce_now(base, item.as_deref()),
            Command::KeyAdd { .. }
            | Command::KeyAddOwn
            | Command::KeyUse { .. }
            | Command::KeyRemove { .. } => {
                return gossip.on_key_command(cx, members, asker, plain, force);
            }
            Command::File { .. } => {
                return replica.on_file_command(base, asker, command, MergeScope::Changes);
            }
            Command::Edit { .. } | Command::ByForce(_) => {
                return replica.on_edit_command(base, asker, command);
            }
        };

        items.apply_pending_changes(base);
        base.cx.complete_command(asker, result);
    }
}

/// The agreement on the voters.
impl NodeParts {
    fn on_voter_message(&mut self, server: usize, kind: u8, content: &[u8]) {
        if let Some(voters) = &mut self.voters
            && let Some(message) = voters.decode(&self.base.cx.config.servers[server].id, kind, content)
        {
            voters.on_message(&mut self.base, &mut self.replica, server, message);
        }
    }

    fn send_voter_status(&mut self, to: usize) {
        if let Some(voters) = &mut self.voters {
            voters.send_status(&mut self.base, &self.replica, to, false);
            voters.is_due = true;
        }
    }

    /// Runs a function of the discovery. Returns none in a node that greets no strangers: it has no
    /// voter set, or an operator links its sites.
    fn with_discovery<T>(
        &mut self,
        run: impl FnOnce(&mut Discovery, &mut ClusterParts<'_>) -> T,
    ) -> Option<T> {
        let Self { base, replica, voters, discovery, .. } = self;
        if base.cx.is_federation {
            return None;
        }

        let voters = voters.as_mut()?;
        Some(run(discovery, &mut ClusterParts { base, replica, voters }))
    }

    const fn wake_voters(&mut self) {
        if let Some(voters) = &mut self.voters {
            voters.is_due = true;
        }
    }

    /// Takes the steps of the agreement that are due, and hands each new set to the other parts.
    fn advance_voters(&mut self) {
        let Self { base, items, replica, voters, .. } = self;
        let Some(voters) = voters else { return };
        while voters.is_due || voters.due_ceiling(base).is_some() {
            if let Some(voting) = voters.changed_voting(&base.cx) {
                items.apply_pending_changes(base);
                replica.apply_voters(base, items, voting);
            }
            voters.advance(base, replica);
        }
    }
}
