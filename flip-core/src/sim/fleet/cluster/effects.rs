//! Decides how hooks, health checks, probes and lookups end, and records them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{MS, TestCluster};
use crate::base::event::Reason;
use crate::base::time::Time;
use crate::interface::{Effect, Input};
use crate::io::{CheckCall, CheckFault, HookAction, Neighbour};
use crate::sim::fleet::{FleetEvent, Observation, ObservedHook, RunEvent};

/// The result of a node's health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckAnswer {
    Well,
    Sick,
    /// Only the first of an item's checks fails.
    FirstFails,
    /// The first of an item's checks passes, and the others never answer.
    OnlyFirstAnswers,
    /// The first check passes or fails, and the others cannot run.
    OnlyFirstRuns(bool),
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
    /// True if they also fail there to take it down.
    pub(crate) is_down_broken: bool,
    /// The host of each hook that was cancelled.
    pub(crate) cancelled_hooks: Vec<usize>,
    /// The provider of a script's item. It plays the `alive` hooks and `observe`.
    pub(crate) provider: Option<Provider>,
    /// True if `observe` finds what the machine's services say, instead of asking the provider.
    pub(crate) observes_services: bool,
    /// The host that answers for the items on the network, whether its daemon runs or not.
    pub(crate) answers_on_wire: Option<usize>,
    /// The hosts that get no answer from their witness.
    pub(crate) without_witness: BTreeSet<usize>,

    /// When each host has run a check.
    pub(crate) check_times: Vec<Vec<Time>>,
    pub(crate) hooks: Vec<HookRun>,
    /// By host.
    pub(crate) messages: Vec<Messages>,
    /// The lifetimes that refreshes gave to addresses, in seconds.
    pub(crate) lifetimes: Vec<u32>,
    /// The lookups of all nodes.
    pub(crate) lookups: Vec<(Time, String)>,
    /// Items that have lost their last holder.
    pub(crate) emptied: BTreeSet<String>,
    /// Items that had two holders at once, and for how long in the overlaps that have ended.
    pub(crate) overlaps: BTreeMap<String, Duration>,

    /// Since when items have had two holders.
    open_overlaps: BTreeMap<String, Time>,
    /// Hooks that wait for [`TestCluster::release_hooks`].
    blocked_hooks: Option<Vec<(usize, FleetEvent)>>,
    /// The checks whose result is on its way, by host and id.
    slow_checks: BTreeSet<(usize, u64)>,
}

impl HostEffects {
    pub(super) const fn are_hooks_blocked(&self) -> bool {
        self.blocked_hooks.is_some()
    }
}

impl TestCluster {
    /// Returns the hosts that have an item, by their hooks.
    pub(crate) fn holders_of(&self, item: &str) -> Vec<usize> {
        self.fleet.holders(item)
    }

    /// Keeps all hooks from ending.
    pub(crate) fn block_hooks(&mut self) {
        self.effects.blocked_hooks.get_or_insert_default();
    }

    pub(crate) fn release_first_hook(&mut self) {
        self.settle();
        let (at, hook) = self.effects.blocked_hooks.as_mut().expect("hooks are blocked").remove(0);
        self.fleet.on_fleet_event(at, hook);
        self.consult_referee();
        self.settle();
    }

    /// Ends the blocked hooks. Later ones end by themselves.
    pub(crate) fn release_hooks(&mut self) {
        let hooks = self.effects.blocked_hooks.take();
        self.deliver_in_turn(hooks.unwrap_or_default());
    }

    pub(super) fn record_effect(&mut self, at: usize, observation: Observation) {
        let Self { effects, fleet, .. } = self;
        match observation {
            Observation::Hook(ObservedHook { item, action, reason, was_held, other_holders, .. }) => {
                if action == HookAction::Alive && !was_held && other_holders.len() == 1 {
                    effects.overlaps.entry(item.clone()).or_default();
                    effects.open_overlaps.insert(item.clone(), fleet.now);
                }
                effects.hooks.push((at, action, item, reason));
            }
            Observation::Released(item) => match fleet.holders(&item).len() {
                0 => _ = effects.emptied.insert(item),
                1 => {
                    if let Some(since) = effects.open_overlaps.remove(&item) {
                        *effects.overlaps.entry(item).or_default() += fleet.now.since(since);
                    }
                }
                _ => {}
            },
            Observation::Effect(Effect::Message { from, topic, data }) => {
                effects.messages[at].push((from, topic, data))
            }
            Observation::Effect(Effect::Refresh(call)) => effects.lifetimes.push(call.lifetime.seconds),
            Observation::Effect(Effect::PingWitness { nonce }) if !effects.without_witness.contains(&at) => {
                fleet.feed(at, Input::WitnessAnswered { nonce });
            }
            Observation::Effect(Effect::Cancel { .. }) => effects.cancelled_hooks.push(at),
            _ => {}
        }
    }

    /// Returns an event with the result that the test has asked for; none if it is not to happen.
    pub(super) fn play_effect(&mut self, at: usize, mut event: FleetEvent) -> Option<FleetEvent> {
        let FleetEvent::InRun(run, in_run) = &mut event else { return Some(event) };
        if *run != self.machines[at].run {
            return None;
        }

        let Self { effects, fleet, hosts, .. } = self;
        match in_run {
            RunEvent::HookDone { .. } if effects.are_hooks_blocked() => {
                effects.blocked_hooks.get_or_insert_default().push((at, event));
                return None;
            }
            RunEvent::HookDone { id, action: HookAction::Alive, .. } => {
                let is_moving = effects.provider.as_mut().is_some_and(|it| !it.alive(at, fleet.now));
                if is_moving || effects.broken == Some(at) {
                    let why = if is_moving { "the provider moves it" } else { "it is broken" };
                    if is_moving {
                        fleet.feed(at, Input::HookDelay { hook: *id, delay: MS(500) });
                    }
                    fleet.feed(at, Input::HookDone { hook: *id, result: Err(why.into()) });
                    return None;
                }
            }
            RunEvent::HookDone { id, action: HookAction::Down, .. }
                if effects.is_down_broken && effects.broken == Some(at) =>
            {
                fleet.feed(at, Input::HookDone { hook: *id, result: Err("it is dead".into()) });
                return None;
            }
            RunEvent::Checked { call, result } => *result = self.play_check(at, *call)?,
            RunEvent::Monitored { present, .. } if !effects.observes_services => {
                let provider = effects.provider.as_mut()?;
                provider.observe_calls.push(at);
                *present = provider.routes_to(at, fleet.now);
            }
            RunEvent::Probed { answered, .. } => {
                let other = effects.answers_on_wire.filter(|host| *host != at);
                *answered = other.map(|server| Neighbour { server: Some(server), mac: [2; 6] });
            }
            RunEvent::LookedUp { name, result } => {
                effects.lookups.push((fleet.now, name.clone()));
                if hosts[at].lacks_dns {
                    *result = Err("Name or service not known".into());
                }
            }
            _ => {}
        }
        Some(event)
    }

    /// Returns the result of a check; none if it has no result yet.
    fn play_check(&mut self, at: usize, call: CheckCall) -> Option<Result<(), CheckFault>> {
        if self.effects.slow_checks.remove(&(at, call.id)) {
            return Some(Ok(()));
        }

        self.effects.check_times[at].push(self.fleet.now);
        Some(match self.effects.check_answers[at] {
            CheckAnswer::Well => Ok(()),
            CheckAnswer::FirstFails if call.check.check > 0 => Ok(()),
            CheckAnswer::OnlyFirstRuns(_) if call.check.check > 0 => {
                Err(CheckFault::NotAsked("no such program".to_owned()))
            }
            CheckAnswer::OnlyFirstRuns(true) => Ok(()),
            CheckAnswer::Sick | CheckAnswer::FirstFails | CheckAnswer::OnlyFirstRuns(false) => {
                Err(CheckFault::Failed("no answer".to_owned()))
            }
            CheckAnswer::Other => Err(CheckFault::OtherRole("it is a standby".to_owned())),
            CheckAnswer::Full => Err(CheckFault::NotAsked("no connection left".to_owned())),
            CheckAnswer::OnlyFirstAnswers if call.check.check == 0 => Ok(()),
            CheckAnswer::Never | CheckAnswer::OnlyFirstAnswers => return None,
            CheckAnswer::Slow(ms) => {
                self.effects.slow_checks.insert((at, call.id));
                self.fleet.schedule_in_run(at, MS(ms), RunEvent::Checked { call, result: Ok(()) });
                return None;
            }
        })
    }
}
