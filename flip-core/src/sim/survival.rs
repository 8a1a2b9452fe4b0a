//! Tests the claim of the level `ok`: whenever a daemon says that the cluster survives the loss of
//! any one server, a server loses its power, and all items must be served again.
//!
//! A seed draws a config, and an ordinary week of stops, reboots, drains, freezes and services that
//! die. After each step all daemons are asked again and again, so the first one to claim too much
//! is taken at its word. They are not asked sooner than they can know of a failure.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use serde_json::{Map, Value, json};

use super::fleet::files::{address_of, name_of};
use super::fleet::{CheckFailure, Fleet, Mode};
use crate::base::id::CheckRef;
use crate::catalog::Edit;
use crate::config::ClusterFreeze;
use crate::interface::Input;
use crate::io::Command;
use crate::report::status::HealthLevel;

const STEPS: usize = 12;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long it takes until all daemons have heard of a command, a stop or a start.
const GOSSIP_TIME: Duration = Duration::from_millis(200);
/// How long it takes until all daemons suspect a dead server.
const DETECTION_TIME: Duration = Duration::from_secs(2);
/// How long it takes until a check has failed three times, at the interval of the config.
const FALL_TIME: Duration = Duration::from_millis(4500);
/// How long a failover may take: an item that hooks release waits for its lease of 4 s.
const FAILOVER_TIME: Duration = Duration::from_secs(5);

/// How a seed ended.
#[derive(Clone, Debug, Default)]
pub struct SurvivalOutcome {
    /// The number of claims that were tested.
    pub claims: usize,
    /// The first promise that was broken.
    pub failure: Option<String>,
    /// One line for each notable event, if a timeline was asked for.
    pub timeline: Vec<String>,
}

/// Plays the week of a seed, up to the first false claim.
#[must_use]
pub fn run_survival(seed: u64, with_timeline: bool) -> SurvivalOutcome {
    let mut week = Week::new(seed, with_timeline);
    let mut outcome = SurvivalOutcome::default();

    for _ in 0..STEPS {
        if let Some(claimant) = week.await_claim() {
            outcome.claims += 1;
            week.test_claim(claimant);
        }
        if week.fleet.has_failed() {
            // The timeline shows whether a failover was only late.
            week.pass_time(FAILOVER_TIME);
            break;
        }

        for _ in 0..week.fleet.rng.random_range(1..=3) {
            let step = week.draw_step();
            week.take(step);
        }
    }

    outcome.failure = week.fleet.failure();
    outcome.timeline = week.fleet.timeline.unwrap_or_default();
    outcome
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Stop(usize),
    Crash(usize),
    /// A machine boots, or is reset. Its service may not come back.
    Boot {
        at: usize,
        has_service: bool,
    },
    /// The check at this position begins to fail on a machine.
    ServiceDies(usize, usize),
    ServiceStarts(usize),
    Drain(usize),
    Undrain(usize),
    PauseChecks,
    Unfreeze,
}

struct Week {
    fleet: Fleet,
    items: Vec<&'static str>,
    check_count: usize,
    /// The steps that would undo earlier ones.
    repairs: Vec<Step>,
}

impl Mode for Week {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }
}

impl Week {
    fn new(seed: u64, with_timeline: bool) -> Self {
        let mut fleet = Fleet::new(seed, with_timeline);
        let server_count = fleet.rng.random_range(2..=5);
        let check_count = fleet.rng.random_range(0..=2);
        let (mut file, items) = draw_file(&mut fleet.rng, server_count, check_count);
        fleet.note(None, || file.to_string());

        for at in 0..server_count {
            file["id"] = name_of(at).into();
            fleet.add_machine(name_of(at), address_of(at), file.to_string());
            fleet.start(at);
        }
        Self { fleet, items, check_count, repairs: Vec::new() }
    }

    /// Asks all daemons for a while. Returns the first one that answers `ok`.
    fn await_claim(&mut self) -> Option<usize> {
        let end = self.fleet.now + Duration::from_secs(self.fleet.rng.random_range(1..=15));
        while self.fleet.now < end {
            let claimant = self.fleet.machines.iter().position(|machine| {
                let now = machine.clock.local(self.fleet.now);
                machine.node.as_ref().is_some_and(|node| node.status(now).level() == HealthLevel::Ok)
            });
            if claimant.is_some() {
                return claimant;
            }
            self.pass_time(POLL_INTERVAL);
        }
        None
    }

    fn test_claim(&mut self, claimant: usize) {
        let victim = *self.fleet.running().choose(&mut self.fleet.rng).expect("the claimant runs");
        self.fleet.note(Some(claimant), || "says ok".to_owned());
        self.take(Step::Crash(victim));
        self.pass_time(FAILOVER_TIME - DETECTION_TIME);

        for item in &self.items {
            let holders = self.fleet.holders(item);
            if !holders.iter().any(|holder| self.fleet.machines[*holder].services.failing_checks.is_empty()) {
                let [claimant, victim] = [claimant, victim].map(name_of);
                let what =
                    format!("{claimant} said ok, but {item} is not served after the death of {victim}");
                return self.fleet.fail("survival", what);
            }
        }
    }

    fn draw_step(&mut self) -> Step {
        let rng = &mut self.fleet.rng;
        if !self.repairs.is_empty() && rng.random_bool(0.65) {
            let repair = self.repairs.swap_remove(rng.random_range(0..self.repairs.len()));
            return match repair {
                Step::Boot { at, .. } => Step::Boot { at, has_service: rng.random_bool(0.7) },
                other => other,
            };
        }

        let at = rng.random_range(0..self.fleet.machines.len());
        match rng.random_range(0..12) {
            0..3 => Step::Stop(at),
            3 => Step::Crash(at),
            4..7 if self.check_count > 0 => Step::ServiceDies(at, rng.random_range(0..self.check_count)),
            7..9 => Step::Drain(at),
            9 => Step::PauseChecks,
            _ => Step::Boot { at, has_service: rng.random_bool(0.5) },
        }
    }

    /// Takes a step, and lets as much time pass as the daemons need to learn of it.
    fn take(&mut self, step: Step) {
        self.fleet.note(None, || format!("{step:?}"));
        let (repair, delay) = match step {
            Step::Stop(at) => {
                self.fleet.feed(at, Input::Leave);
                (Some(Step::Boot { at, has_service: true }), GOSSIP_TIME)
            }
            Step::Crash(at) => {
                self.fleet.power_off(at);
                (Some(Step::Boot { at, has_service: true }), DETECTION_TIME)
            }
            Step::Boot { at, has_service } => {
                self.fleet.power_off(at);
                let failing = if has_service { 0 } else { self.check_count };
                self.fleet.machines[at].services.failing_checks.clear();
                (0..failing).for_each(|check| self.fail_check(at, check));
                self.fleet.start(at);
                ((failing > 0).then_some(Step::ServiceStarts(at)), GOSSIP_TIME)
            }
            Step::ServiceDies(at, check) => {
                self.fail_check(at, check);
                (Some(Step::ServiceStarts(at)), FALL_TIME)
            }
            Step::ServiceStarts(at) => {
                self.fleet.machines[at].services.failing_checks.clear();
                (None, Duration::ZERO)
            }
            Step::Drain(at) => {
                self.type_command(Command::Drain { server: name_of(at) });
                (Some(Step::Undrain(at)), GOSSIP_TIME)
            }
            Step::Undrain(at) => {
                self.type_command(Command::Undrain { server: name_of(at) });
                (None, GOSSIP_TIME)
            }
            Step::PauseChecks => {
                let freeze = ClusterFreeze { by: "the admin".into(), since_ms: 1, until_ms: None };
                self.type_edit(Edit::FreezeChecks(freeze));
                (Some(Step::Unfreeze), GOSSIP_TIME)
            }
            Step::Unfreeze => {
                self.type_edit(Edit::Unfreeze { since_ms: None });
                (None, GOSSIP_TIME)
            }
        };

        self.repairs.extend(repair.filter(|repair| !self.repairs.contains(repair)));
        self.pass_time(delay);
    }

    /// Makes the check at this position fail on a machine, in both systems.
    fn fail_check(&mut self, at: usize, check: usize) {
        let failures = [0, 1].map(|system| (CheckRef { system, item: None, check }, CheckFailure::Refused));
        self.fleet.machines[at].services.failing_checks.extend(failures);
    }

    fn type_command(&mut self, command: Command) {
        if let Some(at) = self.fleet.running().choose(&mut self.fleet.rng) {
            self.fleet.feed(*at, Input::Command { request: 1, command });
        }
    }

    fn type_edit(&mut self, edit: Edit) {
        let timeout = Duration::from_secs(3);
        self.type_command(Command::Edit { edits: vec![edit], local: false, force: false, timeout });
    }
}

/// Draws a config file without `id`, with the default timings. Returns its items too.
fn draw_file(rng: &mut StdRng, server_count: usize, check_count: usize) -> (Value, Vec<&'static str>) {
    let mut file = json!({});
    let is_pair = server_count == 2 && rng.random_bool(0.8);
    if is_pair {
        file["quorum"] = 1.into();
    } else if server_count > 3 && rng.random_bool(0.5) {
        file["voters"] = (0..server_count).map(name_of).sample(rng, 3).into();
    }

    let mut check = json!({"type": "tcp", "port": 80, "interval": 1000});
    if rng.random_bool(0.5) {
        check["passes_on"] = "all".into();
    }
    let system = json!({"alive": "memory_up", "down": "memory_down", "checks": vec![check; check_count]});

    let mut items = vec!["kept"];
    let mut data = vec![json!("kept")];
    if !is_pair && rng.random_bool(0.6) {
        items.push("leased");
        data.push(json!({"name": "leased", "isolated": "drop"}));
    }
    let mut systems = json!({ "sharded": system });
    systems["sharded"]["data"] = data.into();
    systems["sharded"]["failback"] = (*["auto", "never"].choose(rng).expect("one of two")).into();
    if rng.random_bool(0.3) {
        items.push("replica");
        systems["replicated"] = system;
        systems["replicated"]["type"] = "replicate".into();
        systems["replicated"]["data"] = json!(["replica"]);
    }

    let mut servers = Map::new();
    for at in 0..server_count {
        // The others may only vote.
        let names = systems.as_object().into_iter().flat_map(Map::keys);
        let own: Vec<_> = names.filter(|_| at < 2 || rng.random_bool(0.5)).collect();
        servers.insert(name_of(at), json!({"ip": address_of(at).ip(), "systems": own}));
    }
    file["servers"] = servers.into();
    file["cluster"] = json!({ "system": systems });
    (file, items)
}
