//! Does one thing to a sound cluster, and judges how long each service is not served. The limits
//! are those of "How soon an item is held again" in the guarantees.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{HOOK_TIMEOUT, MAX_START_TIME, MAX_STOP_TIME, POLL_INTERVAL, SECOND, ServicesRun};
use crate::base::time::Time;
use crate::interface::Input;
use crate::io::Command;
use crate::rules::lease::wait_after_renewal;
use crate::sim::fleet::files::name_of;
use crate::sim::fleet::{StopBehavior, unit_of};

/// A few round trips, and the polls of a claimant, of a start and of this judge.
const ROUND_TRIPS: Duration = Duration::from_millis(1500);
/// How long `flip status --wait` waits in upgrade.md.
const STATUS_TIMEOUT: Duration = Duration::from_secs(300);
/// A lease with the longest `stop_timeout` that is drawn, and a reset.
const LONGEST_PROMISE: Duration = Duration::from_secs(45);
/// The longest hold-down, during which the status is not healthy.
const MAX_HOLD_DOWN: Duration = Duration::from_secs(300);
/// How long after the repairs a cluster is at rest.
pub(super) const RECOVERY_TIMEOUT: Duration = MAX_HOLD_DOWN.saturating_add(HOOK_TIMEOUT);
/// How long after the repairs each service is served. A boot and a voter's wait after it take up to
/// 80 s. A start that has waited for the database runs into its timeout.
pub(super) const SERVICE_TIMEOUT: Duration = Duration::from_secs(
    80 + HOOK_TIMEOUT.as_secs() + 2 * (MAX_STOP_TIME.as_secs() + MAX_START_TIME.as_secs()),
);

#[derive(Clone, Copy, Debug)]
enum Task {
    /// The loop of upgrade.md, in a drawn order.
    RollingRestart,
    Drain,
    EditAll,
    MoveDisk,
    Rename,
    PowerCut,
    /// Adds a service that is running on one or two machines.
    AddRunning,
}

/// Since when each unit has not been served, and for how long it may be.
struct Outages {
    task: Task,
    limit: Duration,
    since: BTreeMap<String, Time>,
}

impl ServicesRun {
    pub(super) fn do_task(&mut self) {
        use Task::{AddRunning, Drain, EditAll, MoveDisk, PowerCut, Rename, RollingRestart};
        let tasks = [RollingRestart, Drain, EditAll, MoveDisk, Rename, PowerCut, AddRunning];
        let task = *tasks.choose(&mut self.fleet.rng).expect("not empty");
        if self.fleet.has_failed() {
            return;
        }

        // An edit that shortens the time to stop does not shorten the promises before it.
        if matches!(task, PowerCut) {
            self.watch(LONGEST_PROMISE);
        }

        let at = self.fleet.rng.random_range(0..self.workers);
        let mut outages = Outages { task, limit: self.outage_limit(task), since: BTreeMap::new() };
        self.fleet.note(Some(at), || format!("TASK {task:?}"));
        match task {
            RollingRestart => return self.restart_all(&mut outages),
            AddRunning => return self.add_running(at, &mut outages),
            Drain => self.type_command(at, Command::Drain { server: name_of(at) }),
            EditAll => self.edit_all(at),
            MoveDisk => self.move_disk(at),
            Rename => self.rename(at),
            PowerCut => self.fleet.crash(at, 1 << 15),
        }

        let end = self.fleet.now + outages.limit + 2 * SECOND;
        self.measure_until(&mut outages, |run| run.fleet.now >= end);
    }

    /// The referee sees a second copy. With two at first, the operator stops one after a while.
    fn add_running(&mut self, at: usize, outages: &mut Outages) {
        let (unit, other) =
            (format!("running{}", self.names.len()), self.fleet.rng.random_range(0..self.workers));
        for machine in [at, other] {
            self.fleet.machines[machine].services.groups.outside.insert(unit.clone());
        }
        self.add_service(at, &unit);

        if other != at {
            self.watch(20 * SECOND);
            self.fleet.machines[other].services.groups.outside.remove(&unit);
            // That is noticed by the next probe.
            self.watch(3 * SECOND);
        }
        let end = self.fleet.now + outages.limit + 2 * SECOND;
        self.measure_until(outages, |run| run.fleet.now >= end);

        if !self.fleet.has_failed() && self.fleet.holders(&unit) != [at] {
            self.fleet.fail("adoption", format!("{unit} has not begun on {}, where it ran", name_of(at)));
        }
    }

    fn restart_all(&mut self, outages: &mut Outages) {
        let mut order = Vec::from_iter(0..self.fleet.machines.len());
        order.shuffle(&mut self.fleet.rng);

        for at in order {
            let (run, deadline) = (self.fleet.machines[at].run, self.fleet.now + STATUS_TIMEOUT);
            self.fleet.note(Some(at), || "systemctl restart flip; flip status --wait".into());
            self.fleet.feed(at, Input::Leave);

            let is_back = |it: &Self| it.fleet.machines[at].run > run && it.is_healthy(at);
            self.measure_until(outages, |it| is_back(it) || it.fleet.now >= deadline);
            if !is_back(self) {
                self.fleet.fail("recovery", format!("`flip status --wait` has timed out on {}", name_of(at)));
            }
        }
    }

    fn measure_until(&mut self, outages: &mut Outages, is_done: impl Fn(&Self) -> bool) {
        while !self.fleet.has_failed() && !is_done(self) {
            self.watch(POLL_INTERVAL);

            let unserved = self.unserved_units();
            outages.since.retain(|unit, _| unserved.contains(unit));
            for unit in unserved {
                let since = *outages.since.entry(unit.clone()).or_insert(self.fleet.now);
                let Outages { task, limit, .. } = *outages;
                if self.fleet.now.since(since) > limit {
                    self.fleet.fail("outage", format!("{task:?} has cost {unit} more than {limit:.1?}"));
                }
            }
        }
    }

    /// Returns for how long a task may leave a unit unserved.
    fn outage_limit(&self, task: Task) -> Duration {
        let workers = &self.fleet.machines[..self.workers];
        let stops = workers.iter().filter_map(|machine| match machine.services.stop? {
            StopBehavior::Takes(time) => Some(time),
            StopBehavior::Fails | StopBehavior::Hangs => None,
        });
        let stop = stops.max().unwrap_or_default();
        // The application's start may wait for the database's.
        let starts =
            2 * workers.iter().map(|machine| machine.services.groups.start_time).max().unwrap_or_default();

        let config = self.fleet.machines[0].node.as_ref().expect("it is at rest").config();
        let wait = match task {
            Task::PowerCut => {
                wait_after_renewal(config.lease, config.longest_stop_period()) + Duration::from_secs(1)
            }
            _ => stop,
        };
        wait + starts + ROUND_TRIPS
    }

    /// Returns the units of the config that no machine serves.
    pub(super) fn unserved_units(&self) -> Vec<String> {
        let services = self.fleet.running().first().map(|at| self.services(*at)).unwrap_or_default();
        let units = services.iter().flat_map(|service| &service.group).map(unit_of);
        units.filter(|unit| !self.fleet.is_ready(unit)).map(str::to_owned).collect()
    }

    /// Returns why a machine's status is not `healthy`.
    pub(super) fn problems(&self, at: usize) -> Vec<String> {
        let machine = &self.fleet.machines[at];
        match &machine.node {
            Some(node) => node.status(machine.clock.local(self.fleet.now)).problems().collect(),
            None => vec!["flip does not run".to_owned()],
        }
    }

    fn is_healthy(&self, at: usize) -> bool {
        self.problems(at).is_empty()
    }

    /// Returns whether all servers have the same services, serve them, and say `healthy`.
    pub(super) fn is_at_rest(&self) -> bool {
        let services = self.services(0);
        services.iter().all(|service| service.resuming_action().is_none())
            && self.unserved_units().is_empty()
            && (0..self.fleet.machines.len()).all(|at| self.is_healthy(at) && self.services(at) == services)
    }
}
