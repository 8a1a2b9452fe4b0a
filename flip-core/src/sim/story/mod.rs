//! Compares what flip says with what really happens, in an ordinary week of two to five daemons.
//!
//! A seed draws a [`Plan`], and then faults and repairs. The [`Truth`] records them, so it knows
//! what works, and why an item had to move. `causes.rs` judges the moves, `levels.rs` the status,
//! and this file that items get served and the cluster recovers. `tests/sim/README.md` lists the
//! promises.

mod causes;
mod lan;
mod levels;
mod notify;
mod plan;
mod steps;
mod truth;

use std::time::Duration;

use rand::RngExt;

use self::causes::ItemHistory;
use self::lan::LinkMonitor;
use self::notify::NotifyRun;
use self::plan::{ItemKind, Plan};
use self::truth::{Fault, Truth};
use super::fleet::files::{address_of, name_of};
use super::fleet::{Fleet, Mode, Observation, read_file};
use crate::base::event::Event;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::Config;
use crate::interface::{Effect, Input};
use crate::io::HookAction;
use crate::report::status::HealthLevel;

const STEPS: usize = 8;
/// How often each daemon is asked for its status.
const POLL_INTERVAL: Duration = Duration::from_millis(700);
/// How long it takes until the cluster has reacted to a step.
const SETTLE_TIME: Duration = Duration::from_secs(8);
/// How long an item may take to get to a server on which it works. It may first be tried on each
/// other one.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time until all hold-downs and cool-downs have ended.
const RECOVERY_TIMEOUT: Duration = limits::FLAP_WINDOW;

/// How a seed ended.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct StoryOutcome {
    /// The number of hooks whose cause was judged.
    pub moves: usize,
    /// The number of statuses whose level was judged.
    pub levels: usize,
    /// How often an item had to stay in place through a shared fault or packet loss.
    pub shared_faults: usize,
    /// The first promise that was broken.
    pub failure: Option<String>,
    /// One line for each notable event, if a timeline was asked for.
    pub timeline: Vec<String>,
}

/// Plays the week of a seed, up to the first broken promise.
#[must_use]
pub fn run_story(seed: u64, with_timeline: bool) -> StoryOutcome {
    let mut story = Story::new(seed, with_timeline);
    story.await_recovery();
    for (history, item) in story.history.iter_mut().zip(&story.plan.items) {
        history.home = story.fleet.holders(&item.name).pop().filter(|_| item.kind != ItemKind::Database);
    }

    for _ in 0..STEPS {
        let step = story.draw_step();
        story.take(step);

        // Some steps overlap.
        if story.fleet.rng.random_bool(0.3) {
            let pause = story.fleet.rng.random_range(Duration::ZERO..Duration::from_secs(4));
            story.run(pause);
        } else {
            story.settle();
        }
    }
    story.await_recovery();

    StoryOutcome {
        failure: story.fleet.failure(),
        timeline: story.fleet.timeline.unwrap_or_default(),
        ..story.outcome
    }
}

struct Story {
    fleet: Fleet,
    plan: Plan,
    config: Config,
    truth: Truth,
    /// By server that may hold items.
    links: Vec<LinkMonitor>,
    notify_runs: Vec<NotifyRun>,
    lan_loss_percent: u32,
    loss_ended_at: Option<Time>,
    /// By item of the plan.
    history: Vec<ItemHistory>,
    /// When some item was last seen not to be served.
    last_outage: Time,
    next_poll: Time,
    outcome: StoryOutcome,
}

impl Mode for Story {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    fn observe(&mut self, at: usize, observation: Observation) {
        match observation {
            Observation::Hook(hook) => {
                let item = self.item_called(&hook.item);
                self.judge_hook(at, item, &hook);
                if hook.action == HookAction::Alive {
                    self.judge_notify_wait(at, &hook);
                    self.hurry_probes(at);
                    self.end_crash(at, item);
                } else if hook.action == HookAction::Down && hook.other_holders.is_empty() {
                    self.last_outage = self.fleet.now;
                }
            }
            Observation::Released(name) => {
                let item = self.item_called(&name);
                self.on_released(at, item);
                self.end_crash(at, item);
            }
            Observation::Event(Event::MemberDown { server, .. }) => self.judge_failure_time(at, server),
            Observation::Event(event) => return self.run_notify_programs(at, &event),
            Observation::Effect(Effect::PingWitness { nonce })
                if self.has_reached_witness_since(at, self.fleet.now) =>
            {
                return self.fleet.feed(at, Input::WitnessAnswered { nonce });
            }
            _ => return,
        }
        self.note_outage();
    }
}

impl Story {
    fn new(seed: u64, with_timeline: bool) -> Self {
        let mut fleet = Fleet::new(seed, with_timeline);
        let plan = Plan::draw(&mut fleet.rng);
        fleet.note(None, || format!("{plan:?}"));

        let mut file = plan.file();
        for at in 0..plan.servers {
            file["id"] = name_of(at).into();
            fleet.add_machine(name_of(at), address_of(at), file.to_string());
            fleet.start(at);
        }

        let mut story = Self {
            config: read_file(&file.to_string()).config,
            truth: Truth::default(),
            links: (0..plan.workers).map(|_| LinkMonitor::default()).collect(),
            notify_runs: Vec::new(),
            lan_loss_percent: 0,
            loss_ended_at: None,
            history: plan.items.iter().map(|_| ItemHistory::default()).collect(),
            last_outage: fleet.now,
            next_poll: fleet.now,
            outcome: StoryOutcome::default(),
            fleet,
            plan,
        };
        if story.plan.has(ItemKind::Database) {
            story.switch_over(0);
        }
        story
    }

    /// Lets time pass, unless a promise is broken.
    fn run(&mut self, duration: Duration) {
        let end = self.fleet.now + duration;
        while self.fleet.now < end && !self.fleet.has_failed() {
            let next =
                self.next_probe().into_iter().chain(self.next_notify_end()).fold(self.next_poll, Time::min);
            self.step(next.min(end));
            self.react();

            if self.fleet.now >= self.next_poll {
                self.next_poll = self.fleet.now + POLL_INTERVAL;
                self.judge_levels();
                self.judge_reported_moves();
            }
        }
    }

    /// Does what the drivers would do now, and judges what the machines have done.
    fn react(&mut self) {
        for at in 0..self.plan.workers {
            self.watch_link(at);
        }
        self.end_notify_programs();
        self.take_observations();
    }

    /// Records whether some item is not served now. That may be too short for a poll to see it.
    fn note_outage(&mut self) {
        if (0..self.plan.items.len()).any(|item| !self.is_served(item)) {
            self.last_outage = self.fleet.now;
        }
    }

    /// Notes that a service which may have crashed is started or stopped.
    fn end_crash(&mut self, at: usize, item: usize) {
        if self.plan.items[item].kind == ItemKind::Service && self.truth.has(at, Fault::ServiceCrashed) {
            self.truth.end(at, Fault::ServiceCrashed, self.fleet.now);
            self.last_outage = self.fleet.now;
        }
    }

    fn item_called(&self, name: &str) -> usize {
        self.plan.items.iter().position(|item| item.name == name).expect("the config has only these items")
    }

    /// Waits until the cluster has reacted, and each item is served that can be.
    fn settle(&mut self) {
        self.run(SETTLE_TIME);
        self.judge_drain_advice();

        let deadline = self.fleet.now + FAILOVER_TIMEOUT;
        let is_neglected = |story: &Self, item| !story.is_served(item) && story.could_be_served(item);
        while let Some(item) = (0..self.plan.items.len()).find(|item| is_neglected(self, *item)) {
            if self.fleet.now >= deadline || self.fleet.has_failed() {
                return self
                    .fleet
                    .fail("served", format!("{} is not, but could be", self.plan.items[item].name));
            }
            self.run(POLL_INTERVAL);
        }
    }

    fn could_be_served(&self, item: usize) -> bool {
        let is_candidate =
            |at: usize| self.is_connected(at) && self.breaking_faults(at, item).next().is_none();
        // An error of `observe` hides a crash, and stops nothing.
        let spec = &self.plan.items[item];
        let is_hidden =
            |holder| spec.kind == ItemKind::Service && self.truth.has(holder, Fault::ObserveFails);
        (0..self.plan.workers).any(is_candidate) && !self.fleet.holders(&spec.name).into_iter().any(is_hidden)
    }

    /// Repairs all faults, and waits until each daemon says `ok`.
    fn await_recovery(&mut self) {
        let deadline = self.fleet.now + RECOVERY_TIMEOUT;
        let is_ok =
            |story: &Self, at| story.status(at).is_some_and(|status| status.level() == HealthLevel::Ok);
        while !self.fleet.has_failed() {
            let faults: Vec<_> =
                self.truth.present().filter(|it| it.fault != Fault::NotPrimary).copied().collect();
            for period in &faults {
                self.take(steps::Step::Repair(period.server, period.fault));
            }
            self.run(POLL_INTERVAL * 3);

            match (0..self.plan.servers).find(|at| !is_ok(self, *at)) {
                None if faults.is_empty() => return,
                Some(at) if self.fleet.now >= deadline => {
                    let summary = self.status(at).map(|status| status.summary).unwrap_or_default();
                    self.fleet
                        .fail("recovery", format!("all is repaired, but {} says: {summary}", name_of(at)));
                }
                _ => {}
            }
        }
    }

    /// Returns whether a fault keeps a daemon from talking to the others.
    fn disconnects(&self, fault: Fault) -> bool {
        matches!(fault, Fault::PoweredOff | Fault::Stopped)
            || (fault.is_of_link() && self.plan.has_one_network)
    }

    fn has_lost_datagrams_since(&self, since: Time) -> bool {
        self.plan.has_one_network && (self.lan_loss_percent > 0 || self.loss_ended_at >= Some(since))
    }

    fn is_connected(&self, at: usize) -> bool {
        self.has_been_connected_since(at, self.fleet.now)
    }

    /// Returns whether a daemon has been running and in contact with a quorum all the time.
    fn has_been_connected_since(&self, at: usize, since: Time) -> bool {
        let was_in_reach = |server: &usize| {
            let machine = &self.fleet.machines[*server];
            machine.node.is_some()
                && machine.node_since <= since
                && !self.truth.faults_since(*server, since).any(|fault| self.disconnects(fault))
        };
        let needs_peer = self.plan.has_witness && !self.has_reached_witness_since(at, since);
        let quorum = if needs_peer { 2 } else { self.plan.quorum() };
        was_in_reach(&at) && (0..self.plan.servers).filter(was_in_reach).count() >= quorum
    }

    fn has_reached_witness_since(&self, at: usize, since: Time) -> bool {
        !self.truth.faults_since(at, since).any(Fault::hides_witness)
    }
}
