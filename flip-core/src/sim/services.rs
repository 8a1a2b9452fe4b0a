//! Runs services on shared disks, whose stops take time, fail or hang, through faults and edits.
//!
//! The [referee](super::fleet) counts the users of each disk, and objects to a reset of a machine
//! whose services would have stopped. This file adds that all is served again after the repairs.
//! An operator helps only if an item has been without the watchdog.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

use super::fleet::files::{address_of, name_of};
use super::fleet::{Fleet, Foul, FoulKind, Mode, Observation, StopBehavior};
use crate::interface::{ItemAction, NodeInput};
use crate::io::Command;

const STEPS: usize = 10;
const SECOND: Duration = Duration::from_secs(1);
/// The system's `timeout`: how long a planned stop may take.
const HOOK_TIMEOUT: Duration = Duration::from_secs(40);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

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
        run.pass_time(pause);
    }
    run.await_recovery();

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
    RestartDaemon,
    Drain,
    Undrain,
    BreakStops,
    RepairStops,
    EditStopTimeout,
    EditFence,
    Rename,
    ItemCommand,
}

impl Step {
    const ALL: [Self; 16] = [
        Self::PowerCut,
        Self::Hang,
        Self::Cut,
        Self::Cut,
        Self::Heal,
        Self::Heal,
        Self::RestartDaemon,
        Self::Drain,
        Self::Undrain,
        Self::BreakStops,
        Self::BreakStops,
        Self::RepairStops,
        Self::EditStopTimeout,
        Self::EditFence,
        Self::Rename,
        Self::ItemCommand,
    ];
}

struct ServicesRun {
    fleet: Fleet,
    /// How many of the servers may hold items. They are the first ones.
    workers: usize,
    disks: usize,
    renames: usize,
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
    }

    fn excuse(&self, at: usize, foul: &Foul) -> Option<&'static str> {
        let item = foul.item.as_deref().filter(|_| foul.kind == FoulKind::SecondHolder)?;

        // Each of the other users of the disk needs an excuse of its own.
        let mut excuse = None;
        for (other, held) in self.fleet.rivals(at, item) {
            let stops = &self.fleet.machines[other].stops;
            let is_unfenced = !stops.is_armed_for(held) || self.has_no_fence(at, held);
            // A server that has just started may not know the second item yet.
            let is_shared_by_config =
                self.has_item(at, held) || (self.has_item(other, held) && self.has_item(other, item));

            if held != item && is_shared_by_config {
                // Two admins have given one item two new names, one of them without a quorum.
                excuse = Some("the config gives the disk to two items");
            } else if stops.overdue.contains(held) && is_unfenced {
                excuse = Some("X6");
            } else {
                return None;
            }
        }
        excuse
    }
}

impl ServicesRun {
    fn new(seed: u64, with_timeline: bool) -> Self {
        let mut fleet = Fleet::new(seed, with_timeline);
        let (servers, workers) = *[(3, 2), (3, 3), (5, 3)].choose(&mut fleet.rng).expect("not empty");
        let disks = fleet.rng.random_range(1..=2);
        let mut run = Self { fleet, workers, disks, renames: 0, was_unfenced: false };

        let mut file = run.draw_file(servers);
        run.fleet.note(None, || file.to_string());
        for at in 0..servers {
            file["id"] = name_of(at).into();
            run.fleet.add_machine(name_of(at), address_of(at), file.to_string());
            run.repair_stops(at);
            run.fleet.start(at);
        }
        run
    }

    fn draw_file(&mut self, servers: usize) -> Value {
        let data: Vec<_> = (0..self.disks)
            .map(|disk| json!({"name": format!("db{disk}"), "disk": format!("sd{disk}")}))
            .collect();
        let services = json!({
            "alive": "memory_up", "down": "memory_down", "isolated": "drop", "failback": "never",
            "timeout": format!("{}s", HOOK_TIMEOUT.as_secs()), "stop_timeout": self.draw_stop_timeout(),
            "fence": self.draw_fence(), "data": data,
        });

        let server = |at: usize| {
            let systems: &[&str] = if at < self.workers { &["db"] } else { &[] };
            (name_of(at), json!({"ip": address_of(at).ip(), "systems": systems}))
        };
        let servers: Map<_, _> = (0..servers).map(server).collect();
        json!({"edition": 2028, "servers": servers, "cluster": {"system": {"db": services}}})
    }

    fn draw_stop_timeout(&mut self) -> &'static str {
        ["1s", "3s", "10s", "30s"].choose(&mut self.fleet.rng).expect("not empty")
    }

    fn draw_fence(&mut self) -> &'static str {
        let is_fenced = self.fleet.rng.random_bool(0.75);
        self.was_unfenced |= !is_fenced;
        if is_fenced { "watchdog" } else { "none" }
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
            }
            Step::Heal => self.fleet.heal_network(),
            Step::RestartDaemon => self.fleet.feed(at, NodeInput::Leave),
            Step::Drain => self.type_command(at, Command::Drain { server: name_of(at) }),
            Step::Undrain => self.type_command(at, Command::Undrain { server: name_of(at) }),
            Step::BreakStops => {
                machines[at].services.stop = [StopBehavior::Fails, StopBehavior::Hangs].choose(rng).copied();
            }
            Step::RepairStops => self.repair_stops(at),
            Step::EditStopTimeout => {
                let change = json!({"stop_timeout": self.draw_stop_timeout()});
                self.edit(at, json!([{"change_system": {"name": "db", "change": change}}]));
            }
            Step::EditFence => {
                let change = json!({"fence": self.draw_fence()});
                self.edit(at, json!([{"change_system": {"name": "db", "change": change}}]));
            }
            Step::Rename => self.rename(at),
            Step::ItemCommand => {
                let actions = [ItemAction::Stop, ItemAction::Start, ItemAction::Restart];
                let action = *actions.choose(rng).expect("not empty");
                if let Some((item, _)) = self.draw_item(at) {
                    self.fleet.feed(at, NodeInput::ItemCommand { request: 1, item, action });
                }
            }
        }
    }

    fn repair_stops(&mut self, at: usize) {
        let time = self.fleet.rng.random_range(Duration::ZERO..HOOK_TIMEOUT / 2);
        self.fleet.machines[at].services.stop = Some(StopBehavior::Takes(time));
    }

    /// Returns the items of a machine's config, each with its disk.
    fn items(&self, at: usize) -> Vec<(String, Value)> {
        let systems = self.fleet.machines[at].node.iter().flat_map(|node| node.model().systems.iter());
        let items = systems.flat_map(|system| system.items.iter()).filter(|item| !item.retired);
        items.filter_map(|item| Some((item.name.clone(), item.own.as_ref()?.get("disk")?.clone()))).collect()
    }

    fn has_item(&self, at: usize, name: &str) -> bool {
        self.items(at).iter().any(|(item, _)| item == name)
    }

    /// A holder may have armed its watchdog for an edit that no other server has heard of.
    fn has_no_fence(&self, at: usize, name: &str) -> bool {
        let systems = self.fleet.machines[at].node.iter().flat_map(|node| node.model().systems.iter());
        systems.flat_map(|system| system.items.iter()).any(|item| item.name == name && !item.needs_watchdog)
    }

    fn draw_item(&mut self, at: usize) -> Option<(String, Value)> {
        self.items(at).choose(&mut self.fleet.rng).cloned()
    }

    fn rename(&mut self, at: usize) {
        let Some((item, disk)) = self.draw_item(at) else { return };
        self.renames += 1;
        let value = json!({"name": format!("new{}", self.renames), "disk": disk});
        let edits = json!([
            {"remove_item": {"system": "db", "item": item}},
            {"set_item": {"system": "db", "value": value}},
        ]);
        self.edit(at, edits);
    }

    fn edit(&mut self, at: usize, edits: Value) {
        let edits = serde_json::from_value(edits).expect("valid edits");
        self.type_command(at, Command::Edit { edits, local: false, force: false, timeout: 3 * SECOND });
    }

    fn type_command(&mut self, at: usize, command: Command) {
        self.fleet.feed(at, NodeInput::Command { request: 1, command });
    }

    /// Confirms each item that runs nowhere, whether the config still has it or not.
    fn confirm_released(&mut self) {
        let first = (0..self.disks).map(|disk| format!("db{disk}"));
        for item in first.chain((1..=self.renames).map(|count| format!("new{count}"))) {
            if self.fleet.holders(&item).is_empty() {
                self.type_command(0, Command::ConfirmReleased { item });
            }
        }
    }

    /// Repairs all faults, and waits until each service runs on one machine.
    fn await_recovery(&mut self) {
        self.fleet.heal_network();
        for at in 0..self.fleet.machines.len() {
            self.repair_stops(at);
            if self.fleet.machines[at].is_hung {
                self.fleet.crash(at, 1000);
            }
        }

        let deadline = self.fleet.now + RECOVERY_TIMEOUT;
        while !self.fleet.has_failed() {
            self.pass_time(10 * SECOND);
            let items = self.items(0);
            let unserved =
                items.iter().map(|(item, _)| item).find(|item| self.fleet.holders(item).len() != 1);
            let Some(item) = unserved.cloned() else {
                if items.is_empty() && self.fleet.now < deadline {
                    continue;
                }
                return;
            };

            if self.fleet.now >= deadline {
                let hints: Vec<_> = self.fleet.machines[0].hints(self.fleet.now);
                return self
                    .fleet
                    .fail("recovery", format!("all is repaired, but {item} is not served: {hints:?}"));
            }
            if self.was_unfenced {
                self.confirm_released();
            }
            self.fleet.feed(0, NodeInput::ItemCommand { request: 1, item, action: ItemAction::Start });
            (0..self.workers).for_each(|at| self.type_command(at, Command::Undrain { server: name_of(at) }));
        }
    }
}
