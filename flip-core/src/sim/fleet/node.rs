//! Carries out the outputs of a node. This is the counterpart of `driver.rs` in flip-runtime.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt;

use super::force::Force;
use super::groups::resources_of;
use super::network::{ConnectionPurpose, PacketKind};
use super::program::{DECLARATION_REQUEST, WARM_UP_REQUEST};
use super::services::CheckFailure;
use super::{Exit, Fleet, Observation, ObservedHook, RunEvent};
use crate::base::event::Event;
use crate::base::id::ItemRef;
use crate::base::voter_set::Voter;
use crate::config::{IsolationPolicy, SystemKind};
use crate::interface::{Effect, Input, Output};
use crate::io::{CheckCall, CheckFault, HookAction, HookCall, Neighbour};
use crate::node::Node;

/// How long each hook takes.
const HOOK_TIME: Duration = Duration::from_millis(1);
/// How long an ARP probe takes.
const ARP_PROBE_TIME: Duration = Duration::from_millis(100);
/// How long a health check takes.
const CHECK_TIME: Range<Duration> = Duration::from_millis(1)..Duration::from_millis(300);

impl Fleet {
    /// Hands an input to the node of a machine, if that runs, and carries out its outputs.
    pub fn feed(&mut self, at: usize, input: Input<'_>) {
        let machine = &mut self.machines[at];
        let Some(node) = &mut machine.node else { return };
        if let Some(force) = Force::of(&input) {
            machine.last_force = Some(force);
        }
        node.handle(input, machine.clock.local(self.now));

        if self.network.isolates_chooser && machine.voter_set().is_some_and(|set| !set.is_settled()) {
            self.network.isolates_chooser = false;
            self.partition(|machine| machine == at, false);
        }
        while let Some(output) = self.machines[at].node.as_mut().and_then(Node::poll_output) {
            self.on_output(at, output);
        }

        self.observe_voter_set(at);
        self.feed_watchdog(at);
        self.machines[at].publish_owners();
        self.plan_wake(at);
    }

    fn on_output(&mut self, at: usize, output: Output) {
        match output {
            Output::Datagram { to, data } => self.send(at, to, PacketKind::Datagram, data),
            Output::Stream { to, data } => self.connect(at, to, ConnectionPurpose::Stream, data),
            Output::Poll { to, data } => self.connect(at, to, ConnectionPurpose::Poll, data),
            Output::StreamReply { data, .. } => self.reply(Ok(data)),
            Output::Lookup { name } => self.look_up(at, name),
            Output::Store(write) => self.store(at, write),
            Output::Hook(call) => self.run_hook(at, &call),
            Output::Effect(effect) => self.apply_effect(at, effect),
            Output::Response { request: DECLARATION_REQUEST, result } => self.on_declared(at, result),
            Output::Response { request: WARM_UP_REQUEST, .. } => {}
            Output::Response { request, result } => {
                if result.as_ref().is_err_and(|failure| self.vouch_if_seeds_are_down(at, request, failure)) {
                    return;
                }
                self.note(Some(at), || format!("answers request {request}: {result:?}"));
                self.observe(at, Observation::Response { request, result });
            }
            Output::Alert(alert) => {
                self.note(Some(at), || format!("ERROR {alert}"));
                self.machines[at].last_alert = Some(alert.clone());
                self.observe(at, Observation::Alert(alert));
            }
            Output::Stopped(reason) => self.exit(at, Exit::Stopped(reason)),
        }
    }

    fn apply_effect(&mut self, at: usize, effect: Effect) {
        match effect {
            Effect::Config(config) => {
                self.machines[at].config = Some(config);
                self.machines[at].invalidate_owners();
                self.watch_interfaces(at);
                if self.machines[at].program.is_some() {
                    self.schedule_in_run(at, Duration::ZERO, RunEvent::ReportMissingHandlers);
                }
            }
            Effect::Event(event) => self.on_event(at, event),
            Effect::Refresh(call) => {
                let machine = &mut self.machines[at];
                let Some(node) = &mut machine.node else { return };
                let refreshed = Input::Refreshed { id: call.id, gone: Vec::new() };
                node.handle(refreshed, machine.clock.local(self.now));
                self.observe(at, Observation::Effect(Effect::Refresh(call)));
            }
            Effect::Cancel { hook } if self.machines[at].stops.is_running(hook) => {
                self.schedule_in_run(at, Duration::ZERO, RunEvent::StopEnd { hook, works: false });
            }
            Effect::Cancel { hook } if self.machines[at].services.groups.is_running(hook) => {
                self.schedule_in_run(at, Duration::ZERO, RunEvent::GroupStep { hook, is_cancelled: true });
            }
            // All other hooks end within a millisecond.
            Effect::Cancel { hook }
                if self.machines[at].program.as_ref().is_some_and(|it| it.warming_up.contains(&hook)) =>
            {
                self.schedule_in_run(at, Duration::ZERO, RunEvent::WarmUpEnd { hook, is_cancelled: true });
            }
            Effect::Check(call) => self.run_check(at, call),
            Effect::Monitor { id, item } => {
                let machine = &self.machines[at];
                let Some(config) = &machine.config else { return };
                let present = machine.services.observe(&config.item_at(item).name);
                self.begin_work(at, HOOK_TIME, RunEvent::Monitored { item: id, present });
            }
            Effect::ProbeResources { id, item } => {
                let Some(config) = &self.machines[at].config else { return };
                let copies = self.machines[at].services.groups.copies_of(config.item_at(item));
                self.begin_work(at, HOOK_TIME, RunEvent::ResourcesProbed { item: id, copies });
            }
            Effect::InspectHost { id, inspection } => {
                let findings = self.machines[at].services.carry_out(&inspection);
                self.begin_work(at, HOOK_TIME, RunEvent::HostInspected { id, findings });
            }
            Effect::Probe { item } => self.probe_for_holder(at, item),
            // There are no clients, and no programs that exchange messages.
            Effect::Post(_)
            | Effect::Cancel { .. }
            | Effect::StopAnnouncing { .. }
            | Effect::PingWitness { .. }
            | Effect::Message { .. }
            | Effect::Query { .. } => self.observe(at, Observation::Effect(effect)),
        }
    }

    /// Has the missing interfaces reported for a new config, as the `ip` system does.
    pub(super) fn watch_interfaces(&mut self, at: usize) {
        if !self.machines[at].services.missing_interfaces.is_empty() {
            self.schedule_in_run(at, Duration::ZERO, RunEvent::ReportMissingInterfaces);
        }
    }

    pub(super) fn report_missing_interfaces(&mut self, at: usize) {
        let machine = &self.machines[at];
        let Some(config) = &machine.config else { return };
        for problem in machine.services.inspect(config, config.item_refs()) {
            self.feed(at, Input::Usable { item: problem.item, trouble: Some(problem.reason) });
        }
    }

    fn run_check(&mut self, at: usize, call: CheckCall) {
        let mut duration = self.rng.random_range(CHECK_TIME);
        let result = match self.machines[at].services.failing_checks.get(&call.check) {
            None => Ok(()),
            Some(CheckFailure::Refused) => Err(CheckFault::Failed("connection refused".into())),
            Some(CheckFailure::OtherRole) => Err(CheckFault::OtherRole("status 503".into())),
            Some(CheckFailure::CannotRun) => Err(CheckFault::NotAsked("no such program".into())),
            Some(CheckFailure::TimesOut) => {
                duration = call.timeout;
                Err(CheckFault::Failed("timed out".into()))
            }
        };
        self.begin_work(at, duration, RunEvent::Checked { call, result });
    }

    /// Asks by ARP which other machine has an address.
    fn probe_for_holder(&mut self, at: usize, item: ItemRef) {
        let Some(config) = &self.machines[at].config else { return };
        let is_on_lan = |machine: usize| !self.machines[machine].services.is_off_lan;
        let mut holders = self.holders(&config.item_at(item).name).into_iter();
        let holder = holders.find(|holder| *holder != at && is_on_lan(*holder) && is_on_lan(at));

        let answered = holder.map(|holder| {
            let server = config.servers.iter().position(|server| server.id == self.machines[holder].name);
            Neighbour { server, mac: [2, 0, 0, 0, 0, holder.to_le_bytes()[0]] }
        });
        self.begin_work(at, ARP_PROBE_TIME, RunEvent::Probed { item, answered });
    }

    fn on_event(&mut self, at: usize, event: Event) {
        self.machines[at].invalidate_owners();
        if matches!(event, Event::ConfigChanged { .. } | Event::MemberUp { .. }) {
            self.store_addresses(at);
        }

        let is_notable = matches!(
            event,
            Event::ConfigChanged { .. }
                | Event::QuorumSeen
                | Event::CaseOpened { .. }
                | Event::MemberDown { .. }
                | Event::Isolated
                | Event::Outside
                | Event::CatalogInvalid { .. }
                | Event::Asked { .. }
        );
        if is_notable {
            self.note(Some(at), || format!("{event:?}"));
        }
        self.observe(at, Observation::Event(event));
    }

    fn run_hook(&mut self, at: usize, call: &HookCall) {
        let machine = &self.machines[at];
        let (Some(node), Some(config)) = (&machine.node, &machine.config) else { return };
        let entry = &config.systems[call.item.system].items[call.item.item];
        let (id, item) = (entry.id, entry.name.clone());
        let token = node.fencing_token(entry.id);
        let is_leased = entry.policy.isolated == IsolationPolicy::Drop
            && config.systems[call.item.system].kind == SystemKind::Shard;

        let system = &config.systems[call.item.system];
        let is_embedded = system.is_embedded();
        let cannot_run = match &machine.program {
            Some(program) => !program.can_serve(system) || (is_embedded && is_leased && token.is_none()),
            None => system.hooks.is_native,
        };
        if call.action == HookAction::Alive && (cannot_run || !machine.services.can_bring_up(entry)) {
            let why =
                if cannot_run { "there is no handler, or no fencing token for it" } else { "bad interface" };
            let done = RunEvent::HookDone { id: call.id, action: call.action, item, result: Err(why.into()) };
            return self.begin_work(at, HOOK_TIME, done);
        }

        let was_held = machine.held.contains(&item);
        let group = resources_of(entry).cloned();
        if call.action == HookAction::Alive && entry.needs_watchdog {
            self.arm_watchdog(at, id, &item);
        }

        let hook = ObservedHook {
            item: item.clone(),
            action: call.action,
            reason: call.reason,
            token,
            was_held,
            other_holders: self.holders(&item).into_iter().filter(|other| *other != at).collect(),
        };
        self.note(Some(at), || {
            let set_and_count = token.map(|token| (token >> 30, token % (1 << 30)));
            format!("{:?} {item}: {:?}, token {set_and_count:?}", call.action, call.reason)
        });
        if is_leased {
            self.judge_hook(at, &hook);
        }
        self.observe(at, Observation::Hook(hook));

        if call.action == HookAction::Alive {
            self.machines[at].held.insert(item.clone());
            self.machines[at].services.crashed.remove(&item);
            if let Some(group) = group {
                return self.begin_group_hook(at, call, item, (group, was_held));
            }
            if is_embedded && self.start_handler(at, call.id, id) {
                return;
            }
        } else if call.action == HookAction::Down && self.begin_stop(at, call, &item) {
            return;
        }
        self.begin_work(
            at,
            HOOK_TIME,
            RunEvent::HookDone { id: call.id, action: call.action, item, result: Ok(()) },
        );
    }

    pub(super) fn on_hook_done(
        &mut self,
        at: usize,
        hook: u64,
        action: HookAction,
        item: String,
        result: Result<(), String>,
    ) {
        let releases = action == HookAction::Down && result.is_ok();
        #[cfg(feature = "sweeps")]
        let releases = releases && !crate::sim::planted::ChurnBug::DownHookLies.is_planted();
        if releases && self.machines[at].held.remove(&item) {
            self.observe(at, Observation::Released(item));
        }
        self.feed(at, Input::HookDone { hook, result });
    }

    fn observe_voter_set(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let Some(set) = machine.voter_set() else { return };
        let state = Some((set.id(), set.is_settled()));
        if machine.last_set == state {
            return;
        }

        let set = set.clone();
        machine.last_set = state;
        self.note(Some(at), || {
            let state = if set.is_settled() { "settled" } else { "joint" };
            format!("set {:02x}/{} {state}: {}", set.founding.id % 256, set.number, describe(&set.voters))
        });
        self.judge_voter_set(at, &set);
        self.observe(at, Observation::VoterSet(set));
    }
}

/// Returns the names of voters, each with the last byte of its disk's id.
pub(in crate::sim) fn describe(voters: &[Voter]) -> String {
    let disk = |voter: &Voter| voter.disk.map_or("-".to_owned(), |disk| format!("{:02x}", disk.0 % 256));
    voters.iter().map(|voter| format!("{}:{}", voter.name, disk(voter))).collect::<Vec<_>>().join(" ")
}
