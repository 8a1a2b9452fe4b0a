//! Machines that come and go, and the network and the DNS between them, under virtual time. Each
//! one starts its node by the [`Lifecycle`](crate::lifecycle::Lifecycle), as a daemon or as a
//! program with the library.
//!
//! ```text
//!  a Mode: churn, orchestrator, ─ start, stop, cut, commands ─► Fleet ─► referee
//!  admin, survival, story, files, ◄─ Observation ─────────────────┘
//!  services, mixed, the unit tests (`cluster`)
//! ```
//!
//! The positions of servers change all the time here, which [`SimWorld`](super::SimWorld) cannot
//! do. In return there is no kernel: a machine holds an item from the beginning of its `alive` hook
//! to the end of its `down` hook, or of its process.

#![cfg_attr(not(feature = "sweeps"), expect(dead_code, reason = "only the admin uses the fleet"))]

#[cfg(test)]
pub(crate) mod cluster;
mod disk;
mod dns;
pub(super) mod files;
mod force;
mod groups;
mod handlers;
mod machine;
mod mode;
mod network;
mod node;
mod program;
mod referee;
mod services;
mod startup;
mod stops;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub use self::disk::Disk;
use self::dns::Dns;
pub(super) use self::dns::SERVICE_NAME;
pub(super) use self::machine::Machine;
pub(super) use self::mode::Mode;
pub use self::network::Congestion;
use self::network::{Connection, NetworkFaults, Packet};
pub(super) use self::referee::Foul;
use self::referee::Referee;
#[cfg(any(test, feature = "sweeps"))]
pub(crate) use self::stops::StopBehavior;
#[cfg(feature = "sweeps")]
pub(super) use self::{
    disk::WRITE_TIME,
    groups::{resources_of, unit_of},
    handlers::HandlerBehavior,
    node::describe,
    program::{Program, Role},
    referee::FoulKind,
    services::CheckFailure,
    startup::read_file,
};
use super::Violation;
use super::clock::SimClock;
use super::queue::WorldQueue;
use crate::base::event::{Event, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::base::voter_set::VoterSet;
use crate::interface::{Alert, CommandFailure, Effect, HostFindings, Input, ResourceCopy, StopReason};
use crate::io::{CheckCall, CheckFault, HookAction, Neighbour};
use crate::lifecycle::{ExchangeError, LifecycleInput};

/// The clock of the world at the beginning, which is also its wall clock.
const BEGINNING: Time = Time::from_millis(1_000_000);

/// The machines, and all that is under way between them.
pub struct Fleet {
    pub(crate) rng: StdRng,
    pub now: Time,
    /// How long every packet, lookup, write, hook and check takes, instead of its usual time.
    pub(crate) pace: Option<RangeInclusive<Duration>>,
    pub machines: Vec<Machine>,
    pub network: NetworkFaults,
    pub congestion: Option<Congestion>,
    pub(crate) dns: Dns,
    /// One line for each notable event, if a timeline was asked for.
    pub timeline: Option<Vec<String>>,
    pub referee: Referee,
    /// The first violation of each broken promise.
    pub violations: Vec<Violation>,
    /// The assumptions that have excused something.
    pub excuses: BTreeSet<&'static str>,
    /// How often a watchdog has reset a machine.
    pub(crate) resets: usize,
    queue: WorldQueue<(usize, FleetEvent)>,
    /// The machine that was last started with each address.
    by_addr: BTreeMap<SocketAddr, usize>,
    /// The connection whose request is being handled, and the machine that has accepted it.
    open_connection: Option<(Connection, usize)>,
    /// True if packets go to the mode, which decides what becomes of them.
    is_tapped: bool,
    /// False if the mode gets each refusal of a force, and no operator answers it.
    vouches_for_seeds: bool,
    observations: VecDeque<(usize, Observation)>,
}

/// Something that a machine has done, and a judge or an operator may want to know.
pub(super) enum Observation {
    /// Its process begins with a catalog that has removed it.
    StartedAsRemoved,
    /// It has got a request to join from a process of this machine that has ended since.
    LateJoinRequest(usize),
    Event(Event),
    Alert(Alert),
    Hook(ObservedHook),
    /// Its node has asked for something that changes nothing in this world.
    Effect(Effect),
    /// It has sent a packet into the tap.
    #[cfg_attr(not(test), expect(dead_code, reason = "only unit tests have a tap"))]
    Sent(Packet),
    /// It has begun to start resources of this item.
    GroupStarted(String),
    /// It no longer holds this item.
    Released(String),
    Response {
        request: u64,
        result: Result<String, CommandFailure>,
    },
    /// Its node uses another set, or has settled it.
    VoterSet(VoterSet),
    /// It has written its state as a voter, and sent what waited for that.
    VoterStateWritten,
    /// Its process has ended by itself.
    Exited(Exit),
    /// [`Mode::excuse`] gets this one.
    Foul(Foul),
}

/// A hook at the moment of its call.
pub(super) struct ObservedHook {
    pub(super) item: String,
    pub(super) action: HookAction,
    pub(super) reason: Reason,
    pub(super) token: Option<u64>,
    /// True if this machine had the item before the call.
    pub(super) was_held: bool,
    pub(super) other_holders: Vec<usize>,
}

/// Why a process has ended by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    Stopped(StopReason),
    /// It has not got into its cluster, or could not declare its systems. This is its last message.
    StartFailed(String),
}

/// Something that happens to a machine at a later time.
enum FleetEvent {
    Datagram {
        from: SocketAddr,
        data: Vec<u8>,
    },
    Request {
        connection: Connection,
        data: Vec<u8>,
    },
    Start,
    /// It happens only to this run of the process.
    InRun(u64, RunEvent),
}

enum RunEvent {
    /// The timer that was set for this time.
    Wake(Time),
    Resolved {
        id: u64,
        result: Result<Vec<SocketAddr>, String>,
    },
    LookedUp {
        name: String,
        result: Result<Vec<IpAddr>, String>,
    },
    Reply {
        connection: Connection,
        result: Result<Vec<u8>, ExchangeError>,
    },
    HookDone {
        id: u64,
        action: HookAction,
        item: String,
        result: Result<(), String>,
    },
    HostInspected {
        id: u64,
        findings: HostFindings,
    },
    ReportMissingInterfaces,
    Checked {
        call: CheckCall,
        result: Result<(), CheckFault>,
    },
    Monitored {
        item: ItemId,
        present: Option<bool>,
    },
    Probed {
        item: ItemRef,
        answered: Option<Neighbour>,
    },
    CatalogWritten,
    VoterStateWritten,
    LoadedFileWritten(Vec<u8>),
    /// The host at this address has answered a datagram with ICMP "port unreachable".
    PortClosed(SocketAddr),
    RetryLeaseWrite(Duration),
    Declare,
    ReportMissingHandlers,
    WarmUpEnd {
        hook: u64,
        is_cancelled: bool,
    },
    HandlerFailed(ItemId),
    ResourcesProbed {
        item: ItemId,
        copies: Vec<ResourceCopy>,
    },
    GroupStep {
        hook: u64,
        is_cancelled: bool,
    },
    StopEnd {
        hook: u64,
        works: bool,
    },
    WatchdogDue(Time),
    Reset,
    /// The operator repeats a force without the seeds.
    Vouch,
}

impl Fleet {
    pub(super) fn new(seed: u64, with_timeline: bool) -> Self {
        #[cfg(feature = "sweeps")]
        super::prepare_thread(true);
        Self {
            rng: StdRng::seed_from_u64(seed),
            now: BEGINNING,
            pace: None,
            machines: Vec::new(),
            network: NetworkFaults::default(),
            congestion: None,
            dns: Dns::default(),
            timeline: with_timeline.then(Vec::new),
            referee: Referee::default(),
            violations: Vec::new(),
            excuses: BTreeSet::new(),
            resets: 0,
            queue: WorldQueue::default(),
            by_addr: BTreeMap::new(),
            open_connection: None,
            is_tapped: false,
            vouches_for_seeds: true,
            observations: VecDeque::new(),
        }
    }

    /// Adds a machine for a daemon, which is switched off. Returns its position.
    pub(super) fn add_machine(&mut self, name: String, addr: SocketAddr, file: String) -> usize {
        let uptime = Time::from_millis(self.rng.random_range(1000..100_000));
        let clock = SimClock::new(self.now, uptime, self.rng.random_range(-9000..=9000));
        self.machines.push(Machine::new(name, addr, file, clock));
        self.machines.len() - 1
    }

    /// Adds a line to the timeline, about a machine or the world.
    pub(super) fn note(&mut self, at: Option<usize>, line: impl FnOnce() -> String) {
        let Some(timeline) = &mut self.timeline else { return };
        let seconds = self.now.since(BEGINNING).as_secs_f64();
        let name = at.map_or("", |at| &self.machines[at].name);
        timeline.push(format!("{seconds:9.3} {name:4} {}", line()));
    }

    /// Returns the machines whose node runs.
    pub fn running(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|at| self.machines[*at].node.is_some()).collect()
    }

    /// Returns the machines that hold an item.
    pub(super) fn holders(&self, item: &str) -> Vec<usize> {
        (0..self.machines.len()).filter(|at| self.machines[*at].held.contains(item)).collect()
    }

    /// Returns whether a machine has ever been started with an address.
    pub(super) fn has_used(&self, addr: SocketAddr) -> bool {
        self.by_addr.contains_key(&addr)
    }

    /// Starts the process of a machine later, unless it runs or is gone by then.
    pub(super) fn start_after(&mut self, at: usize, delay: Duration) {
        self.schedule(at, delay, FleetEvent::Start);
    }

    /// Cuts the power of a machine for so many milliseconds.
    pub fn crash(&mut self, at: usize, ms: u64) {
        self.power_off(at);
        self.start_after(at, Duration::from_millis(ms));
    }

    /// Lets time pass up to the next event, and returns it; none if there is none until `end`.
    fn next_event(&mut self, end: Time) -> Option<(usize, FleetEvent)> {
        let next = self.queue.pop(end);
        self.now = self.now.max(next.as_ref().map_or(end, |(due, _)| *due));
        next.map(|(_, event)| event)
    }

    fn on_fleet_event(&mut self, at: usize, event: FleetEvent) {
        match event {
            FleetEvent::Datagram { from, data } => self.on_datagram(at, from, &data),
            FleetEvent::Request { connection, data } => self.on_request(at, connection, data),
            FleetEvent::Start => self.start(at),
            FleetEvent::InRun(run, event) if run == self.machines[at].run => self.on_run_event(at, event),
            FleetEvent::InRun(..) => {}
        }
    }

    fn on_run_event(&mut self, at: usize, event: RunEvent) {
        match event {
            RunEvent::Wake(due) => self.wake(at, due),
            RunEvent::Resolved { id, result } => {
                self.feed_lifecycle(at, LifecycleInput::Resolved { id, result });
            }
            RunEvent::LookedUp { name, result } => self.feed(at, Input::LookedUp { name, result }),
            RunEvent::Reply { connection, result } => self.on_reply(connection, result),
            RunEvent::HookDone { id, action, item, result } => {
                self.on_hook_done(at, id, action, item, result)
            }
            RunEvent::Checked { call, result } => self.feed(at, Input::Checked { id: call.id, result }),
            RunEvent::ResourcesProbed { item, copies } => {
                self.feed(at, Input::ResourcesProbed { item, copies })
            }
            RunEvent::Monitored { item, present } => self.feed(at, Input::Monitored { item, present }),
            RunEvent::HostInspected { id, findings } => self.feed(at, Input::HostInspected { id, findings }),
            RunEvent::ReportMissingInterfaces => self.report_missing_interfaces(at),
            RunEvent::Probed { item, answered } => self.feed(at, Input::Probed { item, answered }),
            RunEvent::CatalogWritten => self.on_catalog_written(at),
            RunEvent::VoterStateWritten => self.on_voter_state_written(at),
            RunEvent::LoadedFileWritten(bytes) => self.machines[at].disk.loaded_file = bytes,
            RunEvent::PortClosed(addr) => self.feed(at, Input::Unreachable { addr }),
            RunEvent::RetryLeaseWrite(lease) => self.retry_lease_write(at, lease),
            RunEvent::Declare => self.declare(at),
            RunEvent::ReportMissingHandlers => self.report_missing_handlers(at),
            RunEvent::WarmUpEnd { hook, is_cancelled } => self.end_warm_up(at, hook, is_cancelled),
            RunEvent::HandlerFailed(item) => self.on_handler_failed(at, item),
            RunEvent::GroupStep { hook, is_cancelled } => self.step_group_hook(at, hook, is_cancelled),
            RunEvent::StopEnd { hook, works } => self.end_stop(at, hook, works),
            RunEvent::WatchdogDue(planned) => self.on_watchdog_due(at, planned),
            RunEvent::Reset => self.on_reset(at),
            RunEvent::Vouch => self.repeat_force(at),
        }
    }

    /// Sets the timer of a process, unless an earlier one is set.
    fn plan_wake(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let Some(due) = machine.poll_timeout().map(|due| machine.clock.world(due)) else { return };
        if machine.wake_at.is_none_or(|planned| due < planned) {
            machine.wake_at = Some(due);
            self.queue
                .push_last(due.max(self.now), (at, FleetEvent::InRun(machine.run, RunEvent::Wake(due))));
        }
    }

    fn wake(&mut self, at: usize, due: Time) {
        let machine = &mut self.machines[at];
        if machine.wake_at != Some(due) {
            return;
        }

        machine.wake_at = None;
        if machine.poll_timeout().is_none_or(|timeout| timeout > machine.clock.local(self.now)) {
            self.plan_wake(at);
        } else if machine.node.is_some() {
            self.feed(at, Input::Timeout);
        } else {
            self.feed_lifecycle(at, LifecycleInput::Timeout);
        }
    }

    fn schedule(&mut self, at: usize, delay: Duration, event: FleetEvent) {
        self.queue.push(self.now + delay, (at, event));
    }

    fn schedule_in_run(&mut self, at: usize, delay: Duration, event: RunEvent) {
        self.schedule(at, delay, FleetEvent::InRun(self.machines[at].run, event));
    }

    /// Returns how long something takes that usually takes this long.
    fn paced(&mut self, usual: Duration) -> Duration {
        self.pace.clone().map_or(usual, |pace| self.rng.random_range(pace))
    }

    /// Begins some work of a process, which ends with an event.
    fn begin_work(&mut self, at: usize, usual_time: Duration, end: RunEvent) {
        let time = self.paced(usual_time);
        self.schedule_in_run(at, time, end);
    }

    fn observe(&mut self, at: usize, observation: Observation) {
        self.observations.push_back((at, observation));
    }
}
