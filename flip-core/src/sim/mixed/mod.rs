//! Runs daemons and programs with one config file: native systems with and without leases,
//! replicated ones, addresses and hooks.
//!
//! Some rules ask whether programs serve *all* systems. So a system of addresses comes and goes
//! while the cluster runs. Each round has a few faults and edits, then a rest, and then one death,
//! whose failover is timed. Beside the referee, these promises are judged:
//!
//! | promise | |
//! | --- | --- |
//! | same homes | At the start, each item is where it would be if its system had hooks. |
//! | served | At rest, a sharded item has one holder, and a replicated one is on all its servers. |
//! | ready | At rest, each program is ready. |
//! | failover | A dead server's item moves after its lease, or at the verdict if it has none. |

mod draw;

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

use self::draw::{MixedPlan, TENANTS, draw_addresses};
use super::fleet::files::{address_of, name_of};
use super::fleet::{Fleet, Mode, Program, read_file};
use crate::base::id::ItemRef;
use crate::catalog::Edit;
use crate::config::{Config, IsolationPolicy, SystemKind};
use crate::interface::Input;
use crate::io::Command;
use crate::placement::Homes;
use crate::rules::lease::max_requested_lease;

const ROUNDS: usize = 3;
/// The longest time to come to rest. A server that has flapped has a long hold-down.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
/// A cluster is at rest when no item has moved for this long, and no voter is in quarantine.
const REST_PERIOD: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for the claim and the hook of the next holder.
const TAKEOVER_MARGIN: Duration = Duration::from_millis(700);

/// How a seed ended.
#[derive(Clone, Debug, Default)]
pub struct MixedOutcome {
    /// The number of items whose failover was timed.
    pub failovers: usize,
    /// The first promise that was broken.
    pub failure: Option<String>,
    /// One line for each notable event, if a timeline was asked for.
    pub timeline: Vec<String>,
}

/// Plays the rounds of a seed, up to the first broken promise.
#[must_use]
pub fn run_mixed(seed: u64, with_timeline: bool) -> MixedOutcome {
    let mut cluster = MixedCluster::new(seed, with_timeline);
    cluster.settle();
    cluster.judge_homes();

    let mut failovers = 0;
    for _ in 0..ROUNDS {
        if cluster.fleet.has_failed() {
            break;
        }
        for _ in 0..cluster.fleet.rng.random_range(1..=6) {
            cluster.disturb();
        }
        cluster.heal();
        cluster.settle();
        failovers += cluster.judge_failover();
    }
    MixedOutcome {
        failovers,
        failure: cluster.fleet.failure(),
        timeline: cluster.fleet.timeline.unwrap_or_default(),
    }
}

struct MixedCluster {
    fleet: Fleet,
    plan: MixedPlan,
    /// Numbers the added items and the settings.
    edit_count: usize,
}

impl Mode for MixedCluster {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }
}

impl MixedCluster {
    fn new(seed: u64, with_timeline: bool) -> Self {
        let mut fleet = Fleet::new(seed, with_timeline);
        let plan = MixedPlan::draw(&mut fleet.rng);
        fleet.note(None, || {
            format!("{}; programs: {:?}, stateless: {:?}", plan.file, plan.is_program, plan.stateless)
        });

        for (at, is_program) in plan.is_program.iter().enumerate() {
            let mut file = plan.file.clone();
            file["id"] = name_of(at).into();
            fleet.add_machine(name_of(at), address_of(at), file.to_string());

            let machine = &mut fleet.machines[at];
            machine.program =
                is_program.then(|| Program::from_file(&plan.native_systems, plan.has_singleton));
            machine.has_state_dir = plan.stateless != Some(at);
            fleet.start(at);
        }
        Self { fleet, plan, edit_count: 0 }
    }

    /// Causes one fault or edit, and lets a moment pass.
    fn disturb(&mut self) {
        let count = self.fleet.machines.len();
        let at = self.fleet.rng.random_range(0..count);
        match self.fleet.rng.random_range(0..12) {
            0 | 1 => {
                let downtime = self.fleet.rng.random_range(0..8000);
                self.fleet.crash(at, downtime);
            }
            2 => self.fleet.leave(at),
            3 | 4 => {
                let is_inside =
                    Vec::from_iter((0..count).map(|it| it == at || self.fleet.rng.random_bool(0.2)));
                let is_one_way = self.fleet.rng.random_bool(0.2);
                self.fleet.partition(|it| is_inside.get(it) == Some(&true), is_one_way);
            }
            5 => self.fleet.network.loss_percent = self.fleet.rng.random_range(5..30),
            6 => self.fleet.heal_network(),
            7 => self
                .fleet
                .feed(at, Input::Command { request: 1, command: Command::Drain { server: name_of(at) } }),
            _ => self.edit(at),
        }

        let pause = self.fleet.rng.random_range(0..6000);
        self.pass_time(Duration::from_millis(pause));
    }

    fn edit(&mut self, at: usize) {
        let Some(config) = self.config_of(at) else { return };
        self.edit_count += 1;
        let system = TENANTS.to_owned();

        let edits = match self.fleet.rng.random_range(0..5) {
            0 => vec![Edit::SetItem { system, value: json!(format!("added{}", self.edit_count)), new: true }],
            1 => {
                let items = Vec::from_iter(
                    config.systems.iter().filter(|it| it.name == TENANTS).flat_map(|it| it.items.iter()),
                );
                let Some(item) = items.choose(&mut self.fleet.rng) else { return };
                vec![Edit::RemoveItem { system, item: item.name.clone() }]
            }
            2 => vec![Edit::ChangeSystem {
                name: system,
                change: change_of("config", json!({"round": self.edit_count})),
            }],
            _ => self.toggle_addresses(&config),
        };
        self.fleet.note(Some(at), || format!("{edits:?}"));
        self.fleet.feed(at, Input::Command { request: 1, command: Command::from_edits(edits, false) });
    }

    /// Returns the edits that add the system `ip` on the first two servers, or remove it.
    fn toggle_addresses(&mut self, config: &Config) -> Vec<Edit> {
        if config.systems.iter().any(|system| system.name == "ip") {
            return vec![Edit::RemoveSystem { name: "ip".into() }];
        }

        let mut value = draw_addresses(&mut self.fleet.rng).as_object().cloned().expect("an object");
        // An address that comes back with a lease would wait for no holder without one.
        value.insert("data".into(), json!([format!("10.0.2.{}", self.edit_count)]));
        let mut edits = vec![Edit::SetSystem { name: "ip".into(), value, new: true }];
        for server in config.servers.iter().take(2) {
            let names = server.systems.iter().map(|system| config.systems[*system].name.as_str());
            let change = change_of("systems", names.chain(["ip"]).collect());
            edits.push(Edit::ChangeServer { id: server.id.clone(), change });
        }
        edits
    }

    fn config_of(&self, at: usize) -> Option<Config> {
        Some(Config::clone(self.fleet.machines[at].node.as_ref()?.config()))
    }

    fn heal(&mut self) {
        self.fleet.note(None, || "all is healed".into());
        self.fleet.heal_network();

        // A server that is leaving has to end before it can start again.
        for _ in 0..2 {
            (0..self.fleet.machines.len()).for_each(|at| self.fleet.start(at));
            self.pass_time(REST_PERIOD * 2);
        }
        for at in self.fleet.running() {
            self.fleet
                .feed(at, Input::Command { request: 1, command: Command::Undrain { server: name_of(at) } });
        }
    }

    /// Waits until all promises of a cluster at rest have held for a while.
    fn settle(&mut self) {
        let deadline = self.fleet.now + SETTLE_TIMEOUT;
        let held = |fleet: &Fleet| Vec::from_iter(fleet.machines.iter().map(|machine| machine.held.clone()));
        let (mut last_held, mut quiet_since) = (held(&self.fleet), self.fleet.now);

        while self.fleet.now.since(quiet_since) < REST_PERIOD && !self.fleet.has_failed() {
            self.pass_time(REST_PERIOD / 15);
            let flaw = self.flaw_at_rest();
            if flaw.is_some() || last_held != held(&self.fleet) {
                (last_held, quiet_since) = (held(&self.fleet), self.fleet.now);
            }
            if self.fleet.now > deadline {
                let (promise, what) = flaw.unwrap_or(("served", "the items keep moving".into()));
                self.fleet.fail(promise, what);
            }
        }
    }

    fn flaw_at_rest(&self) -> Option<(&'static str, String)> {
        if let Some(machine) = self.fleet.machines.iter().find(|machine| !machine.passes_probe()) {
            let wait = machine.node.as_ref().map(|node| node.program_wait().cloned());
            return Some(("ready", format!("{} is not ready: {wait:?}", machine.name)));
        }

        let config = self.config_of(0)?;
        let held_count: usize = self.fleet.machines.iter().map(|machine| machine.held.len()).sum();
        let mut expected_count = 0;
        for at in config.item_refs() {
            let (name, candidates) = (&config.item_at(at).name, self.candidates(&config, at));
            let holders = self.fleet.holders(name);
            let is_served = match config.systems[at.system].kind {
                SystemKind::Replicate => holders == candidates,
                SystemKind::Shard => {
                    holders.len() == candidates.len().min(1)
                        && holders.iter().all(|it| candidates.contains(it))
                }
            };
            if !is_served {
                return Some(("served", format!("{name} is on {holders:?}, and may be on {candidates:?}")));
            }
            expected_count += holders.len();
        }
        (held_count != expected_count).then(|| ("served", "a removed item is still held".into()))
    }

    /// Returns the running machines that can hold an item.
    fn candidates(&self, config: &Config, at: ItemRef) -> Vec<usize> {
        let mut machines = self.fleet.running();
        machines.retain(|machine| {
            let can_serve = self.plan.is_program[*machine] || !config.systems[at.system].is_embedded();
            can_serve && config.takes_part(*machine, at.system)
        });
        machines
    }

    fn judge_homes(&mut self) {
        let mut file = self.plan.twin_file();
        file["id"] = name_of(0).into();
        let twin = read_file(&file.to_string()).config;

        for (system, homes) in Homes::of_all(&twin).enumerate() {
            for item in 0..twin.systems[system].items.len() {
                let at = ItemRef { system, item };
                let Some(home) = homes.of(item).filter(|_| twin.systems[system].kind == SystemKind::Shard)
                else {
                    continue;
                };
                let (name, is_native) = (
                    &twin.item_at(at).name,
                    self.plan.file["cluster"]["system"][&twin.systems[system].name]["alive"] == "native",
                );

                let holders = self.fleet.holders(name);
                if holders != [home] && (self.plan.is_program[home] || !is_native) {
                    self.fleet
                        .fail("same homes", format!("{name} is on {holders:?}, and its home is {home}"));
                }
            }
        }
    }

    /// Kills a server, and waits for its sharded items. Returns how many it had.
    fn judge_failover(&mut self) -> usize {
        let victim = self.fleet.rng.random_range(0..self.fleet.machines.len());
        let Some(config) = self.config_of(victim).filter(|_| !self.fleet.has_failed()) else { return 0 };
        let held = self.fleet.machines[victim].held.clone();
        self.fleet.power_off(victim);
        let died_at = self.fleet.now;

        let mut orphans = Vec::from_iter(config.item_refs());
        orphans.retain(|at| {
            let is_sharded = config.systems[at.system].kind == SystemKind::Shard;
            is_sharded
                && held.contains(&config.item_at(*at).name)
                && !self.candidates(&config, *at).is_empty()
        });
        let count = orphans.len();

        while let Some(at) = orphans.iter().copied().min_by_key(|at| failover_limit(&config, *at)) {
            if self.fleet.now.since(died_at) > failover_limit(&config, at) {
                let (name, limit) = (&config.item_at(at).name, failover_limit(&config, at));
                self.fleet.fail(
                    "failover",
                    format!("{name} has no holder {limit:?} after the death of {}", name_of(victim)),
                );
                self.pass_time(REST_PERIOD);
                break;
            }
            self.pass_time(POLL_INTERVAL);
            orphans.retain(|at| self.fleet.holders(&config.item_at(*at).name).is_empty());
        }
        count
    }
}

/// Returns how long an item may be without a holder after a death.
fn failover_limit(config: &Config, at: ItemRef) -> Duration {
    // In a large cluster, a server is probed at random.
    let probes = if config.timing.probes_everybody(config.servers.len()) { 2 } else { 8 };
    let detection = config.timing.probe_interval * probes + config.timing.ping_timeout * 2;

    let lease = match config.item_at(at).policy.isolated {
        IsolationPolicy::Drop if config.systems.iter().all(|system| system.is_embedded()) => config.lease,
        // An address may need a longer lease than the config has.
        IsolationPolicy::Drop => max_requested_lease(config),
        IsolationPolicy::Keep | IsolationPolicy::Take => Duration::ZERO,
    };
    detection.max(lease) + TAKEOVER_MARGIN
}

fn change_of(key: &str, value: Value) -> Map<String, Value> {
    Map::from_iter([(key.to_owned(), value)])
}
