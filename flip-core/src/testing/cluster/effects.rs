//! Plays the hooks, health checks and probes of the hosts, and records what they have done.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::{MS, Pending, TestCluster};
use crate::base::event::Reason;
use crate::base::time::Time;
use crate::config::{Model, ModelItem};
use crate::interface::{Effect, HostProblem, NodeInput};
use crate::io::{CheckCall, CheckFault, HookAction, HookCall, Neighbour};

/// The result of a node's health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckAnswer {
    Well,
    Sick,
    /// Only the first of an item's checks fails.
    FirstFails,
    /// The first of an item's checks passes, and the others never answer.
    OnlyFirstAnswers,
    /// The service reports a different role.
    Other,
    /// Inconclusive: no connection is left.
    Full,
    /// With success, after that many milliseconds.
    Slow(u64),
    Never,
}

/// A provider that routes an item to the node that asked last. A move takes time, and goes on
/// without the node that asked for it.
#[derive(Default)]
pub(crate) struct Provider {
    pub(crate) routed_to: Option<usize>,
    pub(crate) move_time: Duration,
    pub(crate) moving: Option<(Time, usize)>,
    /// It answers neither `alive` nor `observe`.
    pub(crate) is_throttled: bool,
    pub(crate) alive_calls: Vec<usize>,
    pub(crate) observe_calls: Vec<usize>,
}

impl Provider {
    pub(crate) fn routes_to(&mut self, node: usize, now: Time) -> Option<bool> {
        if let Some((_, to)) = self.moving.take_if(|(end, _)| *end <= now) {
            self.routed_to = Some(to);
        }
        (!self.is_throttled).then_some(self.routed_to == Some(node))
    }

    /// Returns whether the node has the item, and else asks for it.
    fn alive(&mut self, node: usize, now: Time) -> bool {
        self.alive_calls.push(node);
        let has_it = self.routes_to(node, now);
        if has_it == Some(false) {
            self.moving.get_or_insert((now + self.move_time, node));
        }
        has_it == Some(true)
    }
}

/// A hook as its driver saw it: the host, the action, the item and the reason.
pub(crate) type HookRun = (usize, HookAction, String, Reason);

/// The messages that one host has received: the sender, the topic and the content.
pub(crate) type Messages = Vec<(usize, u8, Vec<u8>)>;

#[derive(Default)]
pub(crate) struct HostEffects {
    /// By host.
    pub(crate) check_answers: Vec<CheckAnswer>,
    /// The host on which hooks fail to bring an item up.
    pub(crate) broken: Option<usize>,
    /// The host of each hook that was cancelled.
    pub(crate) cancelled_hooks: Vec<usize>,
    /// The interfaces that hosts lack.
    pub(crate) missing_interfaces: BTreeSet<(usize, &'static str)>,
    /// The provider of a script's item. It plays the `alive` hooks and `observe`.
    pub(crate) provider: Option<Provider>,
    /// The host that answers for the items on the network, whether its daemon runs or not.
    pub(crate) answers_on_wire: Option<usize>,

    /// When each host has begun a check.
    pub(crate) check_times: Vec<Vec<Time>>,
    pub(crate) hooks: Vec<HookRun>,
    /// By host.
    pub(crate) messages: Vec<Messages>,
    /// The lifetimes that refreshes gave to addresses, in seconds.
    pub(crate) lifetimes: Vec<u32>,
    /// The hosts that have each item, by their hooks.
    pub(crate) holders: BTreeMap<String, BTreeSet<usize>>,
    /// Items that have lost their last holder.
    pub(crate) emptied: BTreeSet<String>,
    /// Items that had two holders at once, and for how long in the overlaps that have ended.
    pub(crate) overlaps: BTreeMap<String, Duration>,

    /// Since when items have had two holders.
    open_overlaps: BTreeMap<String, Time>,
    /// Hooks that wait for [`TestCluster::release_hooks`].
    blocked_hooks: Option<Vec<(usize, Pending)>>,
}

impl HostEffects {
    pub(super) fn release_all(&mut self, host: usize, now: Time) {
        let held = self.holders.iter().filter(|(_, holders)| holders.contains(&host));
        for item in held.map(|(item, _)| item.clone()).collect::<Vec<_>>() {
            self.record_release(host, item, now);
        }
    }

    fn record_acquisition(&mut self, host: usize, item: String, now: Time) {
        let holders = self.holders.entry(item.clone()).or_default();
        if holders.insert(host) && holders.len() == 2 {
            self.overlaps.entry(item.clone()).or_default();
            self.open_overlaps.insert(item, now);
        }
    }

    fn record_release(&mut self, host: usize, item: String, now: Time) {
        let holders = self.holders.entry(item.clone()).or_default();
        if holders.remove(&host) && holders.is_empty() {
            self.emptied.insert(item);
        } else if holders.len() == 1
            && let Some(since) = self.open_overlaps.remove(&item)
        {
            *self.overlaps.entry(item).or_default() += now.since(since);
        }
    }
}

impl TestCluster {
    /// Returns the hosts that have an item, by their hooks.
    pub(crate) fn holders_of(&self, item: &str) -> Vec<usize> {
        self.effects.holders.get(item).into_iter().flatten().copied().collect()
    }

    /// Keeps all hooks that begin from now on from ending.
    pub(crate) fn block_hooks(&mut self) {
        self.effects.blocked_hooks.get_or_insert_default();
    }

    pub(crate) fn release_first_hook(&mut self) {
        let (at, hook) = self.effects.blocked_hooks.as_mut().expect("hooks are blocked").remove(0);
        self.deliver(at, hook);
        self.settle();
    }

    /// Ends the blocked hooks. Later ones end by themselves.
    pub(crate) fn release_hooks(&mut self) {
        for (at, hook) in self.effects.blocked_hooks.take().unwrap_or_default() {
            self.deliver(at, hook);
            self.settle();
        }
    }

    pub(super) fn apply_effect(&mut self, at: usize, effect: Effect) {
        match effect {
            Effect::Config(config) => {
                self.report_missing_interfaces(at, &config);
                self.hosts[at].config = Arc::new(config.to_config());
            }
            Effect::Event(event) => self.events.push((at, event)),
            Effect::Message { from, topic, data } => self.effects.messages[at].push((from, topic, data)),
            Effect::Hook(call) => self.begin_hook(at, call),
            Effect::Check(call) => self.begin_check(at, call),
            Effect::Refresh(call) => {
                self.effects.lifetimes.push(call.lifetime.seconds);
                self.nodes[at].handle_input(NodeInput::Refreshed { id: call.id, gone: Vec::new() }, self.now);
            }
            Effect::Monitor { id, .. } => {
                let Some(provider) = &mut self.effects.provider else { return };
                provider.observe_calls.push(at);
                let present = provider.routes_to(at, self.now);
                self.schedule(at, Duration::ZERO, Pending::Input(NodeInput::Monitored { item: id, present }));
            }
            Effect::InspectHost { id, config, items } => {
                let problem = |item| {
                    Some(HostProblem {
                        item,
                        reason: self.missing_interface(at, config.item_at(item))?,
                        is_fatal: true,
                    })
                };
                let problems = items.into_iter().filter_map(problem).collect();
                self.schedule(at, Duration::ZERO, Pending::Input(NodeInput::HostInspected { id, problems }));
            }
            Effect::Probe { item } => {
                let other = self.effects.answers_on_wire.filter(|host| *host != at);
                let answered = other.map(|server| Neighbour { server: Some(server), mac: [2; 6] });
                self.schedule(at, Duration::ZERO, Pending::Input(NodeInput::Probed { item, answered }));
            }
            Effect::Cancel { .. } => self.effects.cancelled_hooks.push(at),
            Effect::Post(_)
            | Effect::StopAnnouncing { .. }
            | Effect::PingWitness { .. }
            | Effect::Query { .. } => {}
        }
    }

    /// Returns the problem of an item whose interface a host lacks.
    fn missing_interface(&self, at: usize, item: &ModelItem) -> Option<String> {
        let mut names = item.ip.iter().flat_map(|ip| &ip.parts).map(|part| part.interface.to_string());
        let name =
            names.find(|name| self.effects.missing_interfaces.iter().any(|it| *it == (at, name.as_str())))?;
        Some(format!("no interface {name}"))
    }

    /// Reports the items of a new config whose interface a host lacks, as the `ip` system does.
    fn report_missing_interfaces(&mut self, at: usize, config: &Model) {
        let before = Model::from(&*self.hosts[at].config);
        for item in config.item_refs().filter(|item| config.takes_part(config.me, item.system)) {
            let is_new = !before.has_item(item) || before.item_at(item).ip != config.item_at(item).ip;
            if is_new && let trouble @ Some(_) = self.missing_interface(at, config.item_at(item)) {
                self.schedule(at, Duration::ZERO, Pending::Input(NodeInput::Usable { item, trouble }));
            }
        }
    }

    fn begin_hook(&mut self, at: usize, call: HookCall) {
        let item = self.hosts[at].config.systems[call.item.system].items[call.item.item].name.clone();
        self.effects.hooks.push((at, call.action, item.clone(), call.reason));

        let hook = Pending::Hook { call, item };
        match &mut self.effects.blocked_hooks {
            Some(blocked) => blocked.push((at, hook)),
            None => self.schedule(at, Duration::ZERO, hook),
        }
    }

    pub(super) fn end_hook(&mut self, at: usize, call: &HookCall, item: String) {
        let is_alive = call.action == HookAction::Alive;
        let (result, delay) = if is_alive
            && let Some(provider) = &mut self.effects.provider
            && !provider.alive(at, self.now)
        {
            (Err("the provider moves it".to_owned()), Some(MS(500)))
        } else if is_alive && self.effects.broken == Some(at) {
            (Err("it is broken".to_owned()), None)
        } else {
            match call.action {
                HookAction::Alive => self.effects.record_acquisition(at, item, self.now),
                HookAction::Down => self.effects.record_release(at, item, self.now),
                HookAction::Announce => {}
            }
            (Ok(()), None)
        };
        self.handle(at, NodeInput::HookDone { hook: call.id, result, delay });
    }

    fn begin_check(&mut self, at: usize, call: CheckCall) {
        self.effects.check_times[at].push(self.now);
        let answer = self.effects.check_answers[at];
        let result = match answer {
            CheckAnswer::Well | CheckAnswer::Slow(_) => Ok(()),
            CheckAnswer::FirstFails if call.check.check > 0 => Ok(()),
            CheckAnswer::Sick | CheckAnswer::FirstFails => Err(CheckFault::Failed("no answer".to_owned())),
            CheckAnswer::Other => Err(CheckFault::OtherRole("it is a standby".to_owned())),
            CheckAnswer::Full => Err(CheckFault::NotAsked("no connection left".to_owned())),
            CheckAnswer::OnlyFirstAnswers if call.check.check == 0 => Ok(()),
            CheckAnswer::Never | CheckAnswer::OnlyFirstAnswers => return,
        };

        let delay = if let CheckAnswer::Slow(ms) = answer { MS(ms) } else { Duration::ZERO };
        self.schedule(at, delay, Pending::Input(NodeInput::Checked { id: call.id, result }));
    }
}
