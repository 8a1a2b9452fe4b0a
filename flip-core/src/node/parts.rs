//! The parts of a node, and the path of every input through them.
//!
//! ```text
//!  input ─▶ one part changes its state ─▶ pending changes ─▶ settle: quorum, steps ─▶ outputs
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::base::codec;
use crate::base::coverage::reached;
use crate::base::event::{Event, Refusal};
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::MergeScope;
use crate::config::Config;
use crate::interface::{Effect, HostState, NodeInput, NodeOutput, StateWrite, StopReason};
use crate::io::Command;
use crate::node::channel::admission::OpenedPacket;
use crate::node::channel::ctx::NodeTimer;
use crate::node::channel::fragmentation::ReassembledMessage;
use crate::node::channel::sessions::{ProofOutcome, SessionStatus};
use crate::node::discovery::{ClusterParts, Discovery};
use crate::node::gossip::script_facts::ScriptFactUpdate;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::voters::VoterAgreement;
use crate::rules::loss::PingPurpose;
use crate::rules::swim::SwimOutput;
use crate::rules::view::AliveOutcome;
use crate::wire::items::{ITEM_MESSAGE_KIND, ItemMessage};
use crate::wire::join::JOIN_MAGIC;
use crate::wire::message::{self, FullState, MemberId, MemberSnapshot, Message, decode_all};
use crate::wire::voters::{MESSAGE_KIND, PART_KIND};

/// The parts of a node. Each one knows only those before it.
pub(crate) struct NodeParts {
    pub(crate) base: LowerLayers,
    pub(crate) items: Items,
    pub(crate) replica: ReplicaManager,
    /// None in a node whose driver does not store a voter's state. Such a node follows rule R9.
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
        // It is repeated in each turn, so it must not cost a pass through the parts.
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
                if self.with_discovery(|discovery, parts| discovery.on_force_quorum(parts, request)).is_none()
                {
                    self.base.cx.complete_command(request, Err("this node has no voter set".into()));
                }
            }
            NodeInput::Config(config) => {
                let config = replica.with_resolved_hosts(config);
                return self.switch_config(config, ConfigChange::Own);
            }

            NodeInput::Datagram { from, data } => {
                // A refused datagram changes nothing, and must not cost as much as an accepted one.
                if !self.on_datagram(from, data) && !late {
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

    /// Returns the next output. What a part has queued for the driver follows the outputs of all parts.
    pub(crate) fn next_output(&mut self) -> Option<NodeOutput> {
        match self.base.cx.outputs.pop_front() {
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

    /// Sets the clock, and first of all ends leases that are over. Returns true if there were any,
    /// or if the loop was late.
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
        loop {
            base.members.update_quorum(&mut base.cx);
            items.apply_pending_changes(base);
            let is_handing_over = voters.as_ref().is_some_and(|voters| voters.is_handing_over(base));
            let delays_stop = voters.as_ref().is_some_and(|voters| voters.delays_stop(base, replica));
            if let Some(leaving) = &mut base.members.leaving {
                leaving.awaits_edit = delays_stop
                    || base.cx.config.my().retired && (replica.awaits_majority() || is_handing_over);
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
            NodeTimer::Discovery => drop(self.with_discovery(Discovery::advance)),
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
            // Facts are published at the end of each input.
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
                let (by, from, what) = (by.clone(), from.clone(), what.clone());
                cx.event(Event::Asked { by, from, what, result: result.clone() });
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

/// Messages of the other servers.
impl NodeParts {
    /// Handles a datagram. Returns false if it was refused: then nothing has changed.
    fn on_datagram(&mut self, from: SocketAddr, data: &[u8]) -> bool {
        // It is a beacon for a seed, from a member that has not heard this node yet.
        if data.is_empty() {
            return false;
        }

        let (from, path) = self.base.cx.channel.paths.origin(from);
        let admitted = self.base.cx.admit(Some(from), data, limits::MAX_DATAGRAM_LEN);
        let done = admitted.and_then(|packet| {
            let done = self.on_decrypted(from, data.len(), &packet);
            self.base.cx.channel.outbox.recycle_buffer(packet.body);
            done
        });
        let cx = &mut self.base.cx;
        // It has already arrived by another path.
        let is_duplicate = done == Err(Refusal::Replay);
        if let Some(path) = path.filter(|_| done.is_ok() || is_duplicate) {
            if cx.channel.paths.on_datagram(from, path, is_duplicate, cx.now) {
                cx.send_path_report(from);
            }
            if is_duplicate {
                return false;
            }
        }
        if let Err(why) = done {
            cx.refuse(from, why);
            if why == Refusal::Cluster && cx.channel.refused.exceeds_hint_threshold(&cx.config, from) {
                cx.diagnose_seal_mismatch(from, data);
            }
            // An unknown server may have the short id of a known one.
            if matches!(why, Refusal::Sender | Refusal::Seal) {
                self.replica.on_unknown_sender(&mut self.base, from, data);
                self.with_discovery(|discovery, parts| discovery.on_unknown_sender(parts, from, data.len()));
            }
        }
        done.is_ok()
    }

    /// Handles a datagram that was sealed with a valid key. It may be a replay until its session
    /// has answered a challenge.
    fn on_decrypted(&mut self, from: SocketAddr, len: usize, packet: &OpenedPacket) -> Result<(), Refusal> {
        let (header, status, body) = (&packet.header, packet.status, &packet.body[..]);
        let server = header.server;
        debug_assert_ne!(server, self.base.cx.config.me, "datagrams with this node's id are refused earlier");
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        if let Some(duplicate) = message::duplicate(body)
            && duplicate.session == cx.channel.seals.session()
        {
            members.on_duplicate(cx, server, duplicate);
            return Ok(());
        }
        let hello = message::hello(body);
        let proof = match hello {
            Some(hello) if status != SessionStatus::Duplicate => {
                cx.channel.sessions.verify_proof(header, &hello, Some(from), cx.now)
            }
            _ => ProofOutcome::Unchanged,
        };
        let proved = !matches!(proof, ProofOutcome::Unchanged);
        if proved {
            // Another process runs there, which may have other keys.
            cx.channel.keys.peer_keys.remove(&server);
            self.replica.clear_in_sync(cx, server);
            if let Some(voters) = &mut self.voters {
                voters.forget_status(&cx.config.servers[server].id);
            }
        }
        if let ProofOutcome::DuplicateDaemon { second, from } = proof {
            let at = from.unwrap_or(cx.addr_of(server));
            cx.report_duplicate(server, at);
            cx.report_second_daemon(second, at, header);
        }
        if status != SessionStatus::Live && !proved {
            let may_have_moved = members.may_have_moved(cx, server, from);
            if cx.challenge_sender(Some(from), header, status, hello, may_have_moved) {
                // Nothing else follows from a refused datagram.
                members.ping(cx, server, PingPurpose::Probe);
                self.base.flush();
            }
            return Err(Refusal::Session);
        }
        let messages = decode_all(body).map_err(|_| Refusal::Malformed)?;
        cx.record_source(server, from);
        members.note_heard(server, cx.now);
        cx.counters.datagrams.add(len);
        for (kind, bytes) in message::parts(body) {
            cx.counters.received.add(kind, bytes);
        }
        let challenge = hello.map(|hello| hello.challenge).filter(|challenge| *challenge != [0; 8]);
        let is_ping = |message: &Message| matches!(message, Message::Ping(_));
        let ping = match challenge {
            Some(challenge) => cx.answer_challenge(server, challenge),
            None => proved && !messages.iter().any(is_ping),
        };
        // Under overload many datagrams cross the proof, and each has a challenge.
        let is_needless = members.overload_factor(cx) > 1 && members.view.is_up(server);
        if ping && !is_needless {
            members.ping(cx, server, PingPurpose::Probe);
        }
        if proved || challenge.is_some() {
            gossip.retry_state_request(cx, members, server);
            // The server may have refused these so far, and digests take long to repair that.
            gossip.send_script_facts(cx, server, cx.config.me);
        }
        let mut messages = messages.into_iter();
        for (kind, content) in message::contents(body) {
            if matches!(kind, MESSAGE_KIND | PART_KIND) {
                self.on_voter_message(server, kind, content);
            } else if kind == ITEM_MESSAGE_KIND
                && let Some(message) = ItemMessage::decode(content)
            {
                self.on_item_message(server, message);
            } else if message::name(kind).is_some()
                && let Some(message) = messages.next()
            {
                self.on_message(server, message);
            }
            self.items.apply_pending_changes(&mut self.base);
        }
        Ok(())
    }

    /// Hands a message to the part that it is for.
    fn on_message(&mut self, server: usize, message: Message) {
        let Self { base, replica, voters, .. } = self;
        if matches!(message, Message::Claim(_) | Message::Renew(_))
            && let Some(voters) = voters.as_ref().filter(|voters| !voters.is_legacy())
        {
            // It names no set, so its sender is behind (V5).
            return voters.send_status(base, replica, server, true);
        }
        if matches!(message, Message::Catalog(_) | Message::Entries(_))
            && !replica.shares_catalog_with(base, server)
        {
            return;
        }

        let LowerLayers { cx, members, gossip, leases } = base;
        if members.has_ambiguous_subject(cx, server, &message) {
            return;
        }
        match message {
            Message::Swim(data) => {
                let source = codec::swim_source(&data);
                let source = source.filter(|peer| peer.id == cx.config.servers[server].short);
                if source.is_some_and(|peer| !members.may_be_send_only(cx, server, peer.generation)) {
                    members.swim.handle_data(&data, cx.now);
                    self.drain_swim();
                }
            }
            Message::Ping(ping) => {
                let known = self.accept_sender(server, ping.generation);
                let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                if known {
                    // This comes first, so that the pong uses the same digest format as the ping.
                    members.note_config(cx, server, ping.config);
                }
                cx.send(server, &Message::Pong(members.build_ping(cx, server, ping.nonce)));
                cx.channel.outbox.record_ping(server);
                if known {
                    members.note_ping(cx, server);
                    gossip.compare_facts(cx, members, server, ping);
                }
            }
            Message::Pong(pong) => {
                let known = self.note_alive(server, pong.generation);
                let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                if known {
                    members.note_config(cx, server, pong.config);
                }
                members.on_pong(cx, server, pong);
                if known {
                    gossip.compare_facts(cx, members, server, pong);
                }
            }
            Message::Ballot(ballot) => {
                members.on_ballot(cx, server, ballot);
                // In a partial partition, facts of the other side arrive only through this voter.
                let subject = cx.server_of(ballot.about);
                if subject.is_some_and(|subject| members.heard_by(cx, subject, cx.now).contains(&server)) {
                    gossip.send_digest(cx, members, server);
                }
            }
            Message::Hint(about) => members.on_suspicion(cx, about),
            Message::Verdict(verdict) => members.on_verdict(cx, server, verdict),
            Message::VerdictAck(about) => members.on_verdict_ack(cx, server, about),
            Message::Leave(leave) => {
                cx.send(server, &Message::LeaveAck(leave));
                members.accept_leave(cx, server, leave.generation);
                self.replica.on_leave(&mut self.base, server);
            }
            Message::LeaveAck(leave) => members.on_leave_ack(cx, server, leave),
            Message::Flaps(flaps) => members.merge_flaps(cx, cx.config.me, &flaps),
            Message::Facts(facts) => {
                let known = self.accept_sender(server, facts.generation);
                let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                if known {
                    gossip.on_facts(cx, members, server, &facts);
                }
            }
            Message::FactsWanted => gossip.on_facts_wanted(cx, members, server),
            Message::Digest(digest) => {
                let changing = replica.catalog_differs(cx, server);
                gossip.on_digest(cx, members, server, digest, changing);
            }
            Message::Marks(flags) => gossip.on_flags(cx, members, server, flags),
            Message::Told(facts) => gossip.on_script_facts(cx, members, facts),
            Message::Heard(versions) => gossip.on_script_versions(cx, server, &versions),
            Message::Keys(keys) => gossip.on_keys(cx, members, server, keys),
            Message::Ring(ring) => gossip.on_ring(cx, members, server, ring),
            Message::Claim(claim) => leases.on_claim(cx, members, server, &claim),
            Message::Grant(grant) => leases.on_grant(cx, server, &grant),
            Message::Renew(renew) => leases.on_renew(cx, members, server, &renew),
            Message::Renewed(renewed) => leases.on_renewed(cx, server, renewed),
            Message::Release(release) => leases.on_release(cx, server, &release),
            Message::Catalog(digest) => {
                replica.verify_recovery(cx, server, digest);
                replica.on_catalog_digest(base, server, digest);
            }
            Message::Entries(entries) => replica.on_entries(base, server, entries),
            Message::Kept(ack) => replica.on_entries_ack(base, server, ack),
            Message::Propose(propose) => replica.on_propose(base, server, propose),
            Message::Accepted(accepted) => replica.on_proposal_response(base, server, accepted),
            Message::Aside(relayed) => cx.on_relayed(server, relayed),
            Message::Piece(fragment) => match cx.on_fragment(server, fragment) {
                Some(ReassembledMessage::Request(conn, message)) => self.on_request(conn, server, message),
                Some(ReassembledMessage::Response(message)) => self.on_response(server, message),
                None => {}
            },
            Message::MorePieces(request) => cx.on_fragment_request(server, request),
            Message::Level(version) => {
                members.on_feature_version(cx, server, version);
                self.wake_voters();
            }
            Message::Ways(report) => cx.channel.paths.on_report(cx.addr_of(server), report, cx.now),
            // A datagram is too short for these.
            Message::State(_) | Message::Exchange(_) => {}
            // These were handled when the datagram was opened.
            Message::Hello(_) | Message::Duplicate(_) => {}
        }
    }

    fn on_item_message(&mut self, server: usize, message: ItemMessage) {
        match message {
            ItemMessage::Delta(delta) => {
                let known = self.accept_sender(server, delta.generation);
                let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                if known {
                    gossip.on_delta(cx, members, server, &delta);
                }
            }
            ItemMessage::HandoverRequest(ids) => self.items.on_handover_request(&self.base, server, &ids),
        }
    }

    /// Handles the frame with which a peer, or a server that wants to join, opened a stream.
    fn on_stream_request(&mut self, conn: u64, data: &[u8]) {
        if data.first() == Some(&JOIN_MAGIC) {
            if self.with_discovery(|discovery, parts| discovery.on_request(parts, conn, data)) != Some(true) {
                self.replica.on_join(&mut self.base, &mut self.items, conn, data);
            }
            return;
        }
        let base = &mut self.base;
        let Ok(packet) = base.cx.admit(None, data, limits::MAX_FRAME_LEN) else { return };
        if !message::is_long(&packet.body) {
            // It is a datagram tunnelled over TCP, because UDP is blocked.
            let from = base.cx.addr_of(packet.header.server);
            let path = base.cx.open_stream_path(packet.header.server);
            if self.on_decrypted(from, data.len(), &packet).is_ok() {
                let cx = &mut self.base.cx;
                if cx.channel.paths.on_datagram(from, path, false, cx.now) {
                    cx.send_path_report(from);
                }
            }
            self.base.cx.emit(NodeOutput::StreamReply { conn, data: Vec::new() });
        } else if let Some((server, message)) = base.members.read_frame(&mut base.cx, &packet) {
            self.on_request(conn, server, message);
        }
    }

    /// Handles the frame that answers a stream of this node.
    fn on_stream_reply(&mut self, data: &[u8]) {
        // An empty reply only acknowledges a tunnelled datagram.
        if data.is_empty() {
            return;
        }
        if data.first() == Some(&JOIN_MAGIC) {
            return self.on_join_response(data);
        }
        let LowerLayers { cx, members, .. } = &mut self.base;
        if let Some((server, message)) = members.open_frame(cx, data) {
            members.on_stream_succeeded(cx, server, data.len());
            cx.channel.long_messages.end_request(server, message.kind());
            self.on_response(server, message);
        }
    }

    /// Hands an answer in the join protocol to the parts. Each one knows its own by a random number.
    fn on_join_response(&mut self, frame: &[u8]) {
        if self.with_discovery(|discovery, parts| discovery.on_reply(parts, frame)) == Some(true) {
            return;
        }

        let LowerLayers { cx, members, .. } = &mut self.base;
        if let Some((by, page)) = members.on_removal_response(cx, frame) {
            self.replica.on_removal_page(&mut self.base, by, &page);
        }
        self.replica.on_recovery_response(&mut self.base, frame);
        self.replica.on_rejoin_response(&mut self.base, frame);
    }

    /// Handles a long message that may want an answer.
    fn on_request(&mut self, conn: u64, server: usize, message: Message) {
        match message {
            Message::State(state) => {
                let answer = state.answer;
                self.on_full_state(server, state);
                if answer {
                    let LowerLayers { cx, members, gossip, .. } = &mut self.base;
                    let state = gossip.full_state(cx, members, false, cx.now);
                    cx.send_long_response(conn, server, &state);
                }
            }
            Message::Exchange(exchange) if self.replica.shares_catalog_with(&self.base, server) => {
                self.replica.on_exchange_request(&mut self.base, conn, server, exchange);
            }
            _ => {}
        }
    }

    /// Handles the answer to a long message.
    fn on_response(&mut self, server: usize, message: Message) {
        match message {
            Message::State(state) => {
                self.base.gossip.sync.on_state_response(server);
                self.on_full_state(server, state);
            }
            Message::Exchange(exchange) if self.replica.shares_catalog_with(&self.base, server) => {
                let is_due = self.replica.on_exchange_reply(&mut self.base, server, exchange);
                if is_due {
                    self.adopt_due_config();
                }
            }
            _ => {}
        }
    }

    /// Merges everything that another server knows.
    fn on_full_state(&mut self, from: usize, state: FullState) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        // A stream proves only that TCP passes. Datagrams have to pass as well.
        if !members.view.is_up(from) || state.generation > members.view.get(from).generation {
            return members.ping(cx, from, PingPurpose::Probe);
        }
        if !self.accept_sender(from, state.generation) {
            return;
        }
        reached!("state: full state was exchanged over TCP");
        // An answer with one server's facts has neither members nor flags.
        let is_whole = !state.members.is_empty();
        self.items.start_member_batch();
        for known in state.members {
            self.on_member_record(from, known);
        }
        self.items.finish_member_batch(&mut self.base);
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        for (id, facts) in state.facts {
            let Some(server) = cx.server_of(MemberId { id, generation: 0 }) else { continue };
            if members.may_mix_up_facts(cx, from, id) {
                continue;
            }
            if server == cx.config.me {
                gossip.refute_facts(cx, members, &facts);
            } else {
                gossip.merge_facts(cx, server, &facts);
            }
        }
        gossip.on_flags(cx, members, from, state.marks);
        if is_whole && !std::mem::replace(&mut gossip.sync.knows_flags, true) {
            cx.changes.step_all_items = true;
        }
    }

    /// Merges what another server knows of one member.
    fn on_member_record(&mut self, from: usize, record: MemberSnapshot) {
        let LowerLayers { cx, members, .. } = &mut self.base;
        let Some(server) = cx.server_of(record.about) else { return };
        if members.is_ambiguous(cx, from, record.about.id) {
            return;
        }

        members.merge_flaps(cx, server, &record.flaps);
        if let Some(verdict) = record.verdict
            && (members.is_valid_verdict(cx, &verdict)
                || members.takes_verdict_on_trust(cx, from, server, &verdict))
            && verdict.about.id == record.about.id
        {
            members.accept_verdict(cx, server, verdict);
        }
        if record.left > 0 {
            members.accept_leave(cx, server, record.left);
        }
        self.items.apply_pending_changes(&mut self.base);
        let LowerLayers { cx, members, .. } = &mut self.base;
        if server == cx.config.me {
            return;
        }
        let generation = record.about.generation;
        let Some(up_ms) = record.up_ms else { return members.view.heard_of(server, generation) };
        if !members.view.is_up(server) {
            members.clear_last_heard(server, cx.now);
        }
        self.note_alive(server, generation);
        let LowerLayers { cx, members, .. } = &mut self.base;
        let since = cx.now - Duration::from_millis(up_ms.into());
        // A server's claim about its own uptime counts only for the time before this node could see
        // it: others may have heard it later than that.
        if server != from || since < members.first_quorum_at.unwrap_or(cx.now) {
            members.merge_up_since(cx, server, generation, since);
            self.items.apply_pending_changes(&mut self.base);
        }
    }

    /// Handles a message from a generation of a member. Returns false if that generation is over,
    /// or may not hear this node.
    fn accept_sender(&mut self, server: usize, generation: u64) -> bool {
        let LowerLayers { cx, members, .. } = &mut self.base;
        if members.may_be_send_only(cx, server, generation) {
            reached!("view: the sender must answer a ping before it is marked up");
            members.ping(cx, server, PingPurpose::Probe);
            return false;
        }
        self.note_alive(server, generation)
    }

    /// Records that a generation of a member is alive, by its own answer or another server's
    /// report. Returns false if it is over.
    fn note_alive(&mut self, server: usize, generation: u64) -> bool {
        match self.base.members.record_alive(&mut self.base.cx, server, generation) {
            AliveOutcome::Known => true,
            AliveOutcome::NewlyUp => {
                self.on_member_up(server);
                true
            }
            AliveOutcome::Over | AliveOutcome::Old => false,
        }
    }

    /// Handles a member that is up in a new generation. It gets what this node knows, and may get
    /// items.
    fn on_member_up(&mut self, server: usize) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        members.note_up(cx, server);
        let is_known_by_gossip = members.last_heard(server) != Some(cx.now);

        // It may run on another disk than its last status names.
        if is_known_by_gossip && let Some(voters) = &mut self.voters {
            voters.forget_status(&cx.config.servers[server].id);
        }

        if gossip.sync.take_first_contact() {
            gossip.request_state(cx, members, server);
        }
        // Versions travel with pings, but in a large cluster most servers never ping each other.
        if is_known_by_gossip && !members.is_full_mesh(cx) {
            members.request_feature_version(cx, server);
        }
        gossip.send_facts(cx, server);
        gossip.send_script_facts(cx, server, cx.config.me);
        if let Some(digest) = self.replica.digest_message() {
            cx.send(server, &digest);
        }
        members.send_flaps(cx, server);
        self.send_voter_status(server);
        self.items.member_joined(&mut self.base);
    }

    /// Handles everything that the SWIM layer has to send and to report.
    fn drain_swim(&mut self) {
        loop {
            let outputs = self.base.members.swim.take_outputs();
            if outputs.is_empty() {
                return;
            }
            for output in outputs {
                self.on_swim(output);
            }
        }
    }

    /// Handles one output of the SWIM layer.
    fn on_swim(&mut self, output: SwimOutput) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        match output {
            SwimOutput::Send(peer, data) => {
                if let Some(to) = cx.config.server_index(peer.id).filter(|to| *to != cx.config.me) {
                    cx.send(to, &Message::Swim(data));
                    if gossip.take_piggyback_digest(members, to) {
                        self.send_digest(to);
                    }
                }
            }
            SwimOutput::Up(peer) => {
                if let Some(server) = members.on_gossiped_up(cx, peer) {
                    self.on_member_up(server);
                }
            }
            SwimOutput::ProbeFailed(peer, sent) => {
                if let Some(server) = cx.config.server_index(peer.id) {
                    members.on_probe_failed(cx, server, sent);
                }
            }
            SwimOutput::Suspected(peer) => {
                if let Some(server) = cx.config.server_index(peer.id) {
                    members.on_suspected(cx, server, peer.generation);
                }
            }
        }
    }

    /// Sends digests of everything that servers exchange. The digest of the catalog comes first: if
    /// it differs, the others will differ too.
    fn send_digest(&mut self, to: usize) {
        let LowerLayers { cx, members, gossip, .. } = &mut self.base;
        if let Some(digest) = self.replica.digest_message() {
            cx.send(to, &digest);
        }
        gossip.send_digest(cx, members, to);
        self.send_voter_status(to);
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

    /// Returns none in a node that greets no strangers: it has no voter set, or an operator links its sites.
    fn with_discovery<T>(
        &mut self,
        run: impl FnOnce(&mut Discovery, &mut ClusterParts<'_>) -> T,
    ) -> Option<T> {
        let Self { base, replica, voters, discovery, .. } = self;
        let voters = voters.as_mut().filter(|_| !base.cx.is_federation)?;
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
        while let Some(voters) = voters.as_mut().filter(|it| it.is_due || it.due_ceiling(base).is_some()) {
            if let Some(voting) = voters.changed_voting(&base.cx) {
                items.apply_pending_changes(base);
                replica.apply_voters(base, items, voting);
            }
            voters.advance(base, replica);
        }
    }
}
