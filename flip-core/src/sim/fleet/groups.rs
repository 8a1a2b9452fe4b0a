//! The `alive` hook of a service, which stops the resources that an edit has taken from its group,
//! and starts the others. This is the counterpart of `resource_group.lua` in flip-systems.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use serde_json::Value;

use super::referee::FoulKind;
use super::stops::StopBehavior;
use super::{Fleet, Observation, RunEvent};
use crate::base::event::Reason;
use crate::base::time::Time;
use crate::config::scripts::SCRIPT_FLAGS;
use crate::config::{ConfigSource, Item, NamedScript, ScriptFileStatus, script_names};
use crate::interface::ResourceCopy;
use crate::io::{HookAction, HookCall};

/// How often a start looks for the resource that it needs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const FAILURE_TIME: Duration = Duration::from_millis(100);

/// Returns the scripts of the built-in system `services`, if a file names them.
pub(super) fn built_in_scripts(source: &ConfigSource) -> Vec<NamedScript<'static>> {
    static FUNCTIONS: LazyLock<Vec<String>> =
        LazyLock::new(|| ["alive", "down"].into_iter().chain(SCRIPT_FLAGS).map(str::to_owned).collect());

    let named = script_names(source).names;
    let scripts =
        ["services_up", "services_down"].into_iter().filter(|name| named.iter().any(|it| it == name));
    scripts.map(|name| NamedScript { name, found: ScriptFileStatus::Functions(&FUNCTIONS) }).collect()
}

/// The groups on one machine.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// How long a start takes, and whether it then fails.
    pub(crate) start_time: Duration,
    pub(crate) fails_to_start: bool,
    /// The units that run here, although flip has not started them.
    pub(crate) outside: BTreeSet<String>,
    /// By item, what may run while the machine holds it.
    running: BTreeMap<String, Group>,
    hooks: BTreeMap<u64, GroupHook>,
}

#[derive(Debug, Default)]
struct Group {
    /// Each has the name of its `unit`. With `needs`, its start waits for that unit.
    resources: Vec<Value>,
    /// How many of them have started, and are not being stopped.
    ready: usize,
}

#[derive(Debug)]
struct GroupHook {
    item: String,
    wanted: Vec<Value>,
    only_stops: bool,
    deadline: Time,
    next: Phase,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Stop,
    Start,
    AwaitNeeded,
    Succeed,
    Fail(&'static str),
}

impl Groups {
    pub(super) fn is_running(&self, hook: u64) -> bool {
        self.hooks.contains_key(&hook)
    }

    pub(super) fn end_hooks(&mut self) {
        self.hooks.clear();
    }

    pub(super) fn copies_of(&self, item: &Item) -> Vec<ResourceCopy> {
        let units = resources_of(item).into_iter().flatten().map(unit_of).enumerate();
        let running = units.filter(|(_, unit)| self.outside.contains(*unit));
        running
            .map(|(position, unit)| ResourceCopy { position, name: unit.to_owned(), is_exclusive: true })
            .collect()
    }

    /// Notes that a `down` hook begins.
    pub(super) fn on_stop(&mut self, item: &str) {
        self.running.get_mut(item).into_iter().for_each(|group| group.ready = 0);
    }
}

/// Returns the resources of an item; none if it is no group.
pub(in crate::sim) fn resources_of(item: &Item) -> Option<&Vec<Value>> {
    item.own.as_ref()?.get("group")?.as_array()
}

pub(in crate::sim) fn unit_of(resource: &Value) -> &str {
    resource["unit"].as_str().unwrap_or_default()
}

impl Fleet {
    /// Returns each machine on which a unit may run, with the item that has it there.
    pub(in crate::sim) fn users_of(&self, unit: &str) -> Vec<(usize, &str)> {
        let users =
            self.groups().filter(|(_, _, group)| group.resources.iter().any(|it| unit_of(it) == unit));
        users.map(|(at, item, _)| (at, item)).collect()
    }

    /// Returns whether a unit serves its clients.
    pub(in crate::sim) fn is_ready(&self, unit: &str) -> bool {
        self.groups().any(|(_, _, group)| group.resources[..group.ready].iter().any(|it| unit_of(it) == unit))
    }

    fn groups(&self) -> impl Iterator<Item = (usize, &str, &Group)> {
        self.machines.iter().enumerate().flat_map(|(at, machine)| {
            let groups =
                machine.services.groups.running.iter().filter(|(item, _)| machine.held.contains(*item));
            groups.map(move |(item, group)| (at, item.as_str(), group))
        })
    }

    pub(super) fn begin_group_hook(
        &mut self,
        at: usize,
        call: &HookCall,
        item: String,
        (wanted, was_held): (Vec<Value>, bool),
    ) {
        let machine = &mut self.machines[at];
        if !was_held {
            machine.services.groups.running.insert(item.clone(), Group::default());
        }

        let deadline = self.now + machine.clock.stretch(call.timeout);
        let hook = GroupHook {
            item,
            wanted,
            only_stops: call.reason == Reason::Removed,
            deadline,
            next: Phase::Stop,
        };
        machine.services.groups.hooks.insert(call.id, hook);
        self.schedule_in_run(at, Duration::ZERO, RunEvent::GroupStep { hook: call.id, is_cancelled: false });
    }

    /// Takes the next phase of a hook, unless that has ended.
    pub(super) fn step_group_hook(&mut self, at: usize, id: u64, is_cancelled: bool) {
        let Some(mut hook) = self.machines[at].services.groups.hooks.remove(&id) else { return };
        let phase = if is_cancelled { Phase::Fail("it was cancelled") } else { hook.next };

        let (time, next) = match phase {
            Phase::Stop => self.stop_obsolete(at, &hook),
            Phase::Start => self.start_resources(at, &hook),
            Phase::AwaitNeeded => self.await_needed(at, &hook),
            Phase::Succeed | Phase::Fail(_) => return self.end_group_hook(at, id, hook, phase),
        };

        let left = hook.deadline.since(self.now);
        hook.next = if time < left { next } else { Phase::Fail("it has timed out") };
        self.machines[at].services.groups.hooks.insert(id, hook);
        self.schedule_in_run(at, time.min(left), RunEvent::GroupStep { hook: id, is_cancelled: false });
    }

    fn stop_obsolete(&mut self, at: usize, hook: &GroupHook) -> (Duration, Phase) {
        let machine = &mut self.machines[at];
        let group = machine.services.groups.running.entry(hook.item.clone()).or_default();
        let kept = common_len(&group.resources, &hook.wanted);
        group.ready = group.ready.min(kept);

        match machine.services.stop {
            _ if kept == group.resources.len() => (Duration::ZERO, Phase::Start),
            None => (Duration::ZERO, Phase::Start),
            Some(StopBehavior::Takes(time)) => (time, Phase::Start),
            Some(StopBehavior::Fails) => (FAILURE_TIME, Phase::Fail("it is still busy")),
            Some(StopBehavior::Hangs) => (Duration::MAX, Phase::Start),
        }
    }

    fn start_resources(&mut self, at: usize, hook: &GroupHook) -> (Duration, Phase) {
        let group = self.machines[at].services.groups.running.entry(hook.item.clone()).or_default();
        let kept = common_len(&group.resources, &hook.wanted);
        group.resources.truncate(kept);
        if hook.only_stops || group.ready == hook.wanted.len() {
            return (Duration::ZERO, Phase::Succeed);
        }

        group.resources.clone_from(&hook.wanted);
        for unit in hook.wanted[kept..].iter().map(unit_of) {
            self.note(Some(at), || format!("starts {unit} of {}", hook.item));
            self.machines[at].services.groups.outside.remove(unit);

            let outside = self.machines.iter().position(|it| it.services.groups.outside.contains(unit));
            let mut users =
                self.users_of(unit).into_iter().chain(outside.map(|other| (other, "an operator")));
            let rival = users.find(|user| *user != (at, &hook.item));
            if let Some((other, item)) = rival {
                let deed = format!(
                    "starts {unit} of {}, which {item} has on {}",
                    hook.item, self.machines[other].name
                );
                self.call_foul(at, FoulKind::SecondUser, Some(unit), &deed);
            }
        }
        self.observe(at, Observation::GroupStarted(hook.item.clone()));
        (Duration::ZERO, Phase::AwaitNeeded)
    }

    fn await_needed(&self, at: usize, hook: &GroupHook) -> (Duration, Phase) {
        let groups = &self.machines[at].services.groups;
        let mut needed = hook.wanted.iter().filter_map(|resource| resource["needs"].as_str());
        if needed.any(|unit| !self.is_ready(unit)) {
            (POLL_INTERVAL, Phase::AwaitNeeded)
        } else {
            (
                groups.start_time,
                if groups.fails_to_start { Phase::Fail("it has exited") } else { Phase::Succeed },
            )
        }
    }

    fn end_group_hook(&mut self, at: usize, id: u64, hook: GroupHook, phase: Phase) {
        let result = if let Phase::Fail(why) = phase { Err(why.to_owned()) } else { Ok(()) };
        if result.is_ok() && !hook.only_stops {
            let group = self.machines[at].services.groups.running.entry(hook.item.clone()).or_default();
            group.ready = group.resources.len();
        }

        self.note(Some(at), || format!("alive of {}: {result:?}", hook.item));
        self.on_hook_done(at, id, HookAction::Alive, hook.item, result);
    }
}

fn common_len(a: &[Value], b: &[Value]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}
