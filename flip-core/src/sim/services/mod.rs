//! Runs a database and its application, whose starts and stops take time, fail or hang, through
//! faults, edits and commands.
//!
//! A seed has two parts. In the first, faults and commands come at any time, and all has to be
//! served again after the repairs. In the second, `tasks` does one thing at a time to a sound
//! cluster, and measures the outage. `judge` and the [referee](super::fleet) watch both.

mod edits;
mod judge;
mod tasks;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

use self::judge::ServicesJudge;
use super::fleet::files::{address_of, name_of};
use super::fleet::{Fleet, Foul, Mode, Observation, StopBehavior};
use crate::base::id::ItemId;
use crate::interface::{Input, ItemAction};
use crate::io::Command;

const STEPS: usize = 10;
const TASKS: usize = 2;
const SECOND: Duration = Duration::from_secs(1);
/// The system's `timeout`: how long a planned stop or a start may take.
const HOOK_TIMEOUT: Duration = Duration::from_secs(40);
/// The longest start and the longest stop that work.
const MAX_START_TIME: Duration = Duration::from_secs(8);
const MAX_STOP_TIME: Duration = Duration::from_secs(20);
/// How often the operator looks at the cluster, and the daemon at a stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How a seed ended.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ServicesOutcome {
    /// How often a watchdog has reset a machine.
    pub resets: usize,
    /// The assumptions that have excused a second user of a disk.
    pub excuses: BTreeSet<&'static str>,
    /// The first promise that was broken.
    pub failure: Option<String>,
    /// One line for each notable event, if a timeline was asked for.
    pub timeline: Vec<String>,
}

/// Plays a seed, up to the first broken promise.
#[must_use]
pub fn run_services(seed: u64, with_timeline: bool) -> ServicesOutcome {
    let mut run = ServicesRun::new(seed, with_timeline);
    run.await_recovery();
    for _ in 0..STEPS {
        let (step, at) = (*Step::ALL.choose(&mut run.fleet.rng).expect("not empty"), run.draw_machine());
        run.fleet.note(Some(at), || format!("STEP {step:?}"));
        run.take(step, at);

        // From a round trip to more than a reset takes.
        let pause = Duration::from_millis(1 << run.fleet.rng.random_range(0..17));
        run.watch(pause);
    }

    for _ in 0..TASKS {
        run.await_recovery();
        run.do_task();
    }

    let failure = run.fleet.failure();
    let Fleet { resets, excuses, timeline, .. } = run.fleet;
    ServicesOutcome { resets, excuses, failure, timeline: timeline.unwrap_or_default() }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    PowerCut,
    /// The kernel hangs, or all processes of flip.
    Hang,
    Cut,
    Heal,
    /// Each packet is late, and so is each report.
    Delay,
    FillDisk,
    RestartDaemon,
    Drain,
    Undrain,
    BreakStops,
    BreakStarts,
    RepairHooks,
    EditStopTimeout,
    EditFence,
    EditAll,
    MoveDisk,
    Rename,
    ItemStop,
    ItemCommand,
}

impl Step {
    const ALL: [Self; 25] = [
        Self::PowerCut,
        Self::Hang,
        Self::Cut,
        Self::Cut,
        Self::Heal,
        Self::Heal,
        Self::Delay,
        Self::FillDisk,
        Self::RestartDaemon,
        Self::RestartDaemon,
        Self::Drain,
        Self::Undrain,
        Self::BreakStops,
        Self::BreakStops,
        Self::BreakStarts,
        Self::RepairHooks,
        Self::EditStopTimeout,
        Self::EditFence,
        Self::EditAll,
        Self::MoveDisk,
        Self::MoveDisk,
        Self::Rename,
        Self::Rename,
        Self::ItemStop,
        Self::ItemCommand,
    ];
}

struct ServicesRun {
    fleet: Fleet,
    judge: ServicesJudge,
    /// How many of the servers may hold items. They are the first ones.
    workers: usize,
    /// Every name that an item has had.
    names: Vec<String>,
    last_request: u64,
    was_unfenced: bool,
}

impl Mode for ServicesRun {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    fn observe(&mut self, at: usize, observation: Observation) {
        if matches!(observation, Observation::Exited(_)) {
            self.fleet.start_after(at, SECOND / 10);
        }
        self.judge.observe(&mut self.fleet, at, &observation);
    }

    fn excuse(&self, at: usize, foul: &Foul) -> Option<&'static str> {
        self.judge.excuse(&self.fleet, at, foul)
    }
}

impl ServicesRun {
    fn new(seed: u64, with_timeline: bool) -> Self {
        let mut fleet = Fleet::new(seed, with_timeline);
        let (servers, workers) = *[(3, 2), (3, 3), (5, 3)].choose(&mut fleet.rng).expect("not empty");
        let (judge, names) = (ServicesJudge::default(), Vec::new());
        let mut run = Self { fleet, judge, workers, names, last_request: 0, was_unfenced: false };

        let mut file = run.draw_file(servers);
        run.fleet.note(None, || file.to_string());
        for at in 0..servers {
            file["id"] = name_of(at).into();
            run.fleet.add_machine(name_of(at), address_of(at), file.to_string());
            run.repair_hooks(at);
            run.fleet.start(at);
        }
        run
    }

    fn draw_file(&mut self, servers: usize) -> Value {
        let services = json!({
            "timeout": format!("{}s", HOOK_TIMEOUT.as_secs()), "stop_timeout": self.draw_stop_timeout(),
            "fence": self.draw_fence(), "data": self.draw_items(),
        });

        let server = |at: usize| {
            let systems: &[&str] = if at < self.workers { &[edits::SYSTEM] } else { &[] };
            (name_of(at), json!({"ip": address_of(at).ip(), "systems": systems}))
        };
        let servers: Map<_, _> = (0..servers).map(server).collect();
        json!({"servers": servers, "cluster": {"system": {edits::SYSTEM: services}}})
    }

    /// Prefers the machines that hold something.
    fn draw_machine(&mut self) -> usize {
        let all = 0..self.fleet.machines.len();
        let holders = all.clone().filter(|at| !self.fleet.machines[*at].held.is_empty());
        let candidates: Vec<_> = all.chain(holders.flat_map(|at| [at; 2])).collect();
        *candidates.choose(&mut self.fleet.rng).expect("not empty")
    }

    fn take(&mut self, step: Step, at: usize) {
        let Fleet { rng, machines, .. } = &mut self.fleet;
        // An operator types on any server, and more often than not on one that holds nothing.
        let terminal = rng.random_range(0..machines.len());
        match step {
            Step::PowerCut => {
                let ms = 1 << rng.random_range(6..16);
                self.fleet.crash(at, ms);
            }
            Step::Hang if machines[at].node.is_some() => self.fleet.hang(at),
            Step::Hang => {}
            Step::Cut => {
                let one_way = rng.random_bool(0.2);
                self.fleet.partition(|machine| machine == at, one_way);
                self.judge.on_cut(&self.fleet, at);
            }
            Step::Heal => self.heal(),
            Step::Delay => self.fleet.pace = Some(SECOND / 1000..=rng.random_range(SECOND / 20..SECOND / 2)),
            Step::FillDisk => machines[terminal].is_catalog_full = true,
            Step::RestartDaemon => self.fleet.feed(at, Input::Leave),
            Step::Drain => self.type_command(at, Command::Drain { server: name_of(at) }),
            Step::Undrain => self.type_command(at, Command::Undrain { server: name_of(at) }),
            Step::BreakStops => {
                machines[at].services.stop = [StopBehavior::Fails, StopBehavior::Hangs].choose(rng).copied();
            }
            Step::BreakStarts => machines[at].services.groups.fails_to_start = true,
            Step::RepairHooks => self.repair_hooks(at),
            Step::EditStopTimeout => self.edit_stop_timeout(terminal),
            Step::EditFence => self.edit_fence(terminal),
            Step::EditAll => self.edit_all(terminal),
            Step::MoveDisk => self.move_disk(terminal),
            Step::Rename => self.rename(terminal),
            Step::ItemStop => self.type_for_some_item(terminal, ItemAction::Stop),
            Step::ItemCommand => {
                use ItemAction::{Pause, Restart, RestartInPlace, Resume, Start};
                let action = *[Start, Restart, RestartInPlace, Pause, Resume].choose(rng).expect("not empty");
                self.type_for_some_item(at, action);
            }
        }
    }

    fn heal(&mut self) {
        self.judge.cut_before_claim = None;
        self.fleet.heal_network();
        self.fleet.pace = None;
    }

    fn repair_hooks(&mut self, at: usize) {
        let Fleet { rng, machines, .. } = &mut self.fleet;
        let services = &mut machines[at].services;
        services.stop = Some(StopBehavior::Takes(MAX_STOP_TIME.mul_f64(rng.random::<f64>().powi(3))));
        services.groups.start_time = MAX_START_TIME.mul_f64(rng.random::<f64>().powi(3));
        services.groups.fails_to_start = false;
    }

    fn type_command(&mut self, at: usize, command: Command) {
        self.last_request += 1;
        self.fleet.feed(at, Input::Command { request: self.last_request, command });
    }

    fn type_for_some_item(&mut self, at: usize, action: ItemAction) {
        if let Some(service) = self.draw_service(at) {
            self.type_item_command(at, service.name, action);
        }
    }

    fn type_item_command(&mut self, at: usize, item: String, action: ItemAction) {
        self.last_request += 1;
        self.judge.on_item_command(&self.fleet, (at, self.last_request), &item, action);
        self.fleet.feed(at, Input::ItemCommand { request: self.last_request, item, action });
    }

    /// Lets time pass, while the daemons follow the stops that were typed.
    fn watch(&mut self, span: Duration) {
        let end = self.fleet.now + span;
        while self.fleet.now < end && !self.fleet.has_failed() {
            self.pass_time(end.since(self.fleet.now).min(POLL_INTERVAL));
            self.judge.follow_stops(&mut self.fleet);
        }
    }

    /// Repairs all faults, and waits until each service is served.
    fn await_recovery(&mut self) {
        self.fleet.note(None, || "REPAIR".into());
        self.heal();
        for at in 0..self.fleet.machines.len() {
            self.repair_hooks(at);
            self.fleet.machines[at].is_catalog_full = false;
        }

        let repaired_at = self.fleet.now;
        while !self.fleet.has_failed() {
            self.watch(5 * SECOND);
            self.do_as_told();
            if self.is_at_rest() {
                return;
            }

            let unserved = self.unserved_units();
            let timeout = if unserved.is_empty() { tasks::RECOVERY_TIMEOUT } else { tasks::SERVICE_TIMEOUT };
            if self.fleet.now.since(repaired_at) >= timeout {
                let problems: Vec<_> = self.fleet.running().into_iter().map(|at| self.problems(at)).collect();
                let what = format!("{timeout:?} after the repairs, {unserved:?} is not served: {problems:?}");
                self.fleet.fail("recovery", what);
            }
        }
    }

    /// Ends what the operator has begun, and what flip leaves to an operator.
    fn do_as_told(&mut self) {
        for at in 0..self.fleet.machines.len() {
            if self.fleet.machines[at].is_hung {
                self.fleet.crash(at, 1000);
            }
        }
        if self.was_unfenced {
            for item in self.names.clone() {
                // An operator confirms an item only after a look at its host.
                let node = self.fleet.machines[0].node.as_ref();
                let unclean_on = node.and_then(|node| node.unclean_on(ItemId::of(edits::SYSTEM, &item)));
                if unclean_on.is_some_and(|at| !self.fleet.holders(&item).contains(&at)) {
                    self.type_command(0, Command::ConfirmReleased { item });
                }
            }
        }

        for service in self.services(0) {
            if let Some(action) = service.resuming_action() {
                self.type_item_command(0, service.name.clone(), action);
            }
            for at in 0..self.workers {
                self.type_command(at, Command::Retry { item: service.name.clone() });
            }
        }
        for at in 0..self.workers {
            self.type_command(at, Command::Undrain { server: name_of(at) });
        }
    }
}
