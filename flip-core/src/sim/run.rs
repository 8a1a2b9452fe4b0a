//! Runs one case from start to end: the cluster forms, things go wrong, and then it must be whole
//! again within a bound.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::catalog::SimCatalogs;
use super::check::Violation;
use super::config_change::ConfigChange;
use super::fault::{DiskAfterCrash, Fault};
use super::ground_truth::ItemTally;
use super::health::HealthCheckPlan;
use super::network::{NetworkFault, SlowLinks};
use super::plan::{SimCase, SimPlan};
use super::planted;
use super::protocol::SimProtocol;
use super::world::SimWorld;
use super::world_event::WorldEvent;
use crate::base::limits;
use crate::config::{Config, Timing};

/// How a case ended.
#[derive(Clone, Debug, Default)]
pub struct SimOutcome {
    /// Broken promises. Empty if all is well.
    pub violations: Vec<Violation>,
    /// Digest of the whole run.
    pub trace: u64,
    /// Verdicts reached.
    pub verdicts: u64,
    /// Positions of the servers that were declared down.
    pub fell: std::collections::BTreeSet<usize>,
    /// Alive hooks run.
    pub moves: u64,
    /// Datagrams sent.
    pub datagrams: u64,
    /// Simulated time.
    pub simulated: Duration,
    /// Situations reached, one bit for each of the first 128 `MARKS`. Zero without the harness.
    pub marks: u128,
    /// The exceptions and assumptions that have excused something, each with the longest overlap of
    /// a `drop` item that it covered.
    pub excused: BTreeMap<&'static str, Duration>,
    /// The measurements of each item while the faults were on.
    pub tallies: Vec<ItemTally>,
    /// Everything that happened, as readable lines. Empty unless wanted.
    pub timeline: Vec<String>,
}

/// Runs a case. With `timeline`, the outcome has readable lines about everything that happened.
#[must_use]
pub fn run(case: &SimCase, timeline: bool) -> SimOutcome {
    run_with(SimProtocol::default(), case, timeline)
}

/// Runs a case whose daemons have this protocol, unless its faults need another one.
#[must_use]
pub fn run_with(protocol: SimProtocol, case: &SimCase, timeline: bool) -> SimOutcome {
    run_on_links(protocol, case, None, timeline)
}

pub(super) fn run_on_links(
    protocol: SimProtocol,
    case: &SimCase,
    slow_links: Option<SlowLinks>,
    timeline: bool,
) -> SimOutcome {
    let faults = || case.faults.iter().map(|timed| &timed.fault);
    let has_failing_checks = faults().any(|fault| matches!(fault, Fault::Checks { .. }));
    let checks = case.plan.checks.or(has_failing_checks.then_some(HealthCheckPlan::DEFAULT));
    let case = &SimCase { plan: SimPlan { checks, ..case.plan.clone() }, ..case.clone() };

    match protocol.for_faults(faults()) {
        SimProtocol::FixedConfig => {
            let adds_item = faults().any(|fault| {
                matches!(
                    fault,
                    Fault::Edit { add: true } | Fault::Adopt { change: ConfigChange::AddItem, .. }
                )
            });
            play(
                case,
                &fixed_config(case, 0),
                &fixed_config(case, i64::from(adds_item)),
                None,
                slow_links,
                timeline,
            )
        }
        protocol => {
            let catalogs = SimCatalogs::of_case(case, protocol);
            let (config, universe) = catalogs.first_configs();
            play(case, &config, &universe, Some(catalogs), slow_links, timeline)
        }
    }
}

/// Returns the config of a case without catalogs, with so many more items than its plan has.
fn fixed_config(case: &SimCase, more: i64) -> Config {
    let mut config = case.plan.config(more);
    if let Some(checks) = case.plan.checks {
        checks.apply(&mut config);
    }
    config.rules.drained_as_last_resort = case.has_drained_as_last_resort();
    config
}

/// Runs a case with this config instead of its plan's. `universe` has all possible items. A catalog
/// needs a file, so the daemons have none.
#[must_use]
pub fn run_config(case: &SimCase, config: &Config, universe: &Config, timeline: bool) -> SimOutcome {
    play(case, config, universe, None, None, timeline)
}

pub(super) fn play(
    case: &SimCase,
    config: &Config,
    universe: &Config,
    catalogs: Option<SimCatalogs>,
    slow_links: Option<SlowLinks>,
    timeline: bool,
) -> SimOutcome {
    #[cfg(feature = "sweeps")]
    super::prepare_thread(!case.plan.cipher);
    let servers = config.servers.len();
    let configs: Vec<_> = (0..servers).map(|me| Config { me, ..config.clone() }).collect();
    let us = Duration::from_micros;
    let latency = (us(case.plan.latency_us.0), us(case.plan.latency_us.1));
    let mut world = SimWorld::new(universe, configs, case.seed, latency, &case.plan.ppm);
    world.catalogs = catalogs.map(Box::new);
    world.names = case.plan.names.then(|| super::resolver::SimResolver::new(case.seed, servers));
    for host in &case.plan.unfenced {
        world.hosts[*host].fenced = false;
    }
    world.faults = Arc::from(case.faults.clone());
    world.timeline = timeline.then(Vec::new);
    if case.faults.iter().any(|timed| matches!(timed.fault, Fault::Replay { .. } | Fault::Forge { .. })) {
        world.recorded = vec![super::world::CapturedDatagrams::default(); servers];
    }
    let slowest = case.faults.iter().map(|timed| match timed.fault {
        Fault::Delay { by_ms, .. } | Fault::Late { by_ms, .. } => by_ms,
        _ => 0,
    });
    let lasting_delay = Duration::from_millis(slow_links.map_or(0, |slow| slow.delay_ms));
    world.checker.slowest =
        Duration::from_millis(slowest.max().unwrap_or(0)) + (latency.1 + lasting_delay) * 4;
    if case.faults.iter().any(|timed| matches!(timed.fault, Fault::Hooks { .. } | Fault::Interface { .. })) {
        world.checker.hook_patience =
            limits::MAX_HOOK_BACKOFF + limits::FAILING_COOL_DOWN_PERIOD + config.timing.hook_timeout * 2;
        // Without an interface, alive hooks fail at once, but down hooks do not fail.
        world.checker.falls_within =
            if case.faults.iter().any(|timed| matches!(timed.fault, Fault::Hooks { .. })) {
                world.checker.hook_patience
            } else {
                limits::INITIAL_HOOK_BACKOFF * 2u32.pow(limits::HOOK_FALL) + Duration::from_secs(1)
            };
    }
    world.book.checks = case.plan.checks;
    world.book.hook_patience = world.checker.hook_patience;
    // A host that was unhealthy does not come back sooner than that.
    world.checker.hook_patience += case.plan.checks.map_or(Duration::ZERO, HealthCheckPlan::patience);
    let begin = world.now;
    SimPhases { case, slow_links, timing: config.timing.clone() }.run(&mut world);
    (0..servers).for_each(|host| world.judge_attack(host));
    world.check_limits();
    world.close_overlaps();
    if planted!(Canary) {
        world.broken("canary", "the canary sings".into());
    }
    let tallies = std::mem::take(&mut world.tallies);
    SimOutcome {
        trace: world.trace(),
        verdicts: world.checker.verdicts,
        fell: world.checker.verdicts_seen.iter().map(|(server, _)| *server).collect(),
        moves: world.checker.moves,
        datagrams: world.datagrams,
        simulated: world.now.since(begin),
        #[cfg(feature = "harness")]
        marks: super::coverage::reached().filter_map(|at| 1u128.checked_shl(at as u32)).sum(),
        #[cfg(not(feature = "harness"))]
        marks: 0,
        excused: std::mem::take(&mut world.checker.excused),
        violations: std::mem::take(&mut world.checker.violations),
        timeline: world.timeline.take().unwrap_or_default(),
        tallies,
    }
}

/// Clusters up to this size are small.
const MAX_SMALL_CLUSTER: u32 = 9;

struct SimPhases<'a> {
    case: &'a SimCase,
    slow_links: Option<SlowLinks>,
    timing: Timing,
}

impl SimPhases<'_> {
    fn run(&self, world: &mut SimWorld) {
        let plan = &self.case.plan;
        let servers = world.hosts.len();
        let all: Vec<_> = (0..servers).collect();
        match servers {
            1 => super::reached!("world: single-server cluster"),
            2 => super::reached!("world: two-server cluster"),
            10.. => super::reached!("world: cluster of more than nine servers"),
            _ => {}
        }
        if let Some(slow) = self.slow_links.filter(|slow| slow.at_ms.is_none()) {
            world.network.begin(0, NetworkFault::Slow(slow, world.now), world.now);
        }

        let mut order = all.clone();
        order.shuffle(&mut world.rng);
        // Small clusters start one server after the other, large ones within a second. A server
        // that is missing for longer is declared down, and verdicts on half of a large cluster are
        // another case.
        let crowd = u32::try_from(servers).unwrap_or(u32::MAX).max(MAX_SMALL_CLUSTER);
        for host in order {
            world.hosts[host].healthy_since = Some(world.now);
            world.start(host);
            let pause = Duration::from_millis(world.rng.random_range(0..200));
            world.run_for(pause * MAX_SMALL_CLUSTER / crowd);
        }
        if !self.settle(world, &all, "after the start") {
            return;
        }
        self.inject_faults(world);
        if world.broken_already() {
            return;
        }
        let core = if plan.core.is_empty() { all.clone() } else { plan.core.clone() };
        if core.len() < servers {
            super::reached!("world: only a quorum of the servers recovered");
            self.leave_broken(world, &core);
        } else {
            world.heal(&all);
        }
        if !self.settle(world, &core, "after healing") {
            return;
        }
        if plan.apart && core.len() == servers && servers > 1 {
            self.total_partition(world, &all);
        }
    }

    /// Plays the faults of the schedule.
    fn inject_faults(&self, world: &mut SimWorld) {
        world.begun = world.now;
        let now = world.now;
        world.truth.reset(now);
        world.set_lookups_fail(true);
        if let Some(slow @ SlowLinks { at_ms: Some(at_ms), .. }) = self.slow_links {
            world.network.begin(0, NetworkFault::Slow(slow, now + Duration::from_millis(at_ms)), now);
        }
        for (number, timed) in self.case.faults.iter().enumerate() {
            let at = world.begun + Duration::from_millis(timed.at_ms);
            world.queue.push(at, WorldEvent::Begin(number));
        }
        let until = world.begun + Duration::from_millis(self.case.plan.length_ms);
        while world.now < until && !world.broken_already() {
            world.run_for(Duration::from_secs(1).min(until.since(world.now)));
            world.check_limits();
            world.operate();
        }
        let now = world.now;
        world.tallies = world.truth.tally(now);
        world.set_lookups_fail(false);
    }

    /// Keeps all hosts outside of the core away: dead, or cut off.
    fn leave_broken(&self, world: &mut SimWorld, core: &[usize]) {
        let rest: Vec<_> = (0..world.hosts.len()).filter(|host| !core.contains(host)).collect();
        world.heal(core);
        let mut groups = vec![0; world.hosts.len()];
        for (n, host) in rest.iter().copied().enumerate() {
            groups[host] = u8::try_from(n + 1).unwrap_or(u8::MAX);
            world.hosts[host].kept_down = None;
            if world.rng.random_bool(0.3) {
                world.kill(host, DiskAfterCrash::Kept);
            }
        }
        let now = world.now;
        world.network.begin(0, NetworkFault::Split(groups), now);
    }

    /// Isolates every host for a while. Items that are kept must stay where they are.
    fn total_partition(&self, world: &mut SimWorld, all: &[usize]) {
        let groups = all.iter().map(|host| u8::try_from(*host).unwrap_or(u8::MAX)).collect();
        let now = world.now;
        world.network.begin(0, NetworkFault::Split(groups), now);
        world.checker.apart = true;
        // Moves that were decided before the cut may still be in progress: a release waits for the
        // hook that runs, and a failed hook that was half done is undone.
        let step = Duration::from_millis(20);
        let until = world.now + self.timing.hook_timeout * 2;
        world.run_for(step);
        let moving =
            |host: &super::host::SimHost| host.node.as_ref().is_some_and(|node| node.parts.is_moving());
        // A verdict may be in flight too: its voters reached each other in the window that ends
        // now.
        world.run_for(world.checker.patience());
        while world.now < until && world.hosts.iter().any(moving) {
            world.run_for(step);
        }
        world.checker.nothing_may_move = true;
        let unit = self.timing.ping_timeout + self.timing.probe_interval;
        // In a large cluster every server probes all others, so a few windows show everything.
        let windows = if all.len() > MAX_SMALL_CLUSTER as usize { 3 } else { 20 };
        world.run_for((unit * windows).max(Duration::from_secs(2)));
        world.checker.nothing_may_move = false;
        world.checker.apart = false;
        let now = world.now;
        world.network.calm(now);
        self.settle(world, all, "after the total partition");
    }

    /// Runs until everything is settled, within the bound of promise P6. False if that takes too
    /// long, or if another promise was broken.
    fn settle(&self, world: &mut SimWorld, core: &[usize], when: &str) -> bool {
        let bound = self.bound(world);
        let latest = world.now + bound + limits::MAX_HOLD_DOWN_PERIOD;
        let mut until = world.now + bound;
        let mut step = Duration::from_millis(50);
        let mut what = None;
        while world.now < until && !world.broken_already() {
            world.run_for(step);
            step = (step * 2).min(Duration::from_millis(500));
            world.operate();
            what = world.unsettled(core);
            if what.is_none() {
                world.judge_catalogs(core);
                world.note_items_without_granters(core);
                return !world.broken_already();
            }
            // A server that was declared down, or whose checks failed, gets its items back only
            // after this wait, and other moves follow.
            if let Some(wait) = world.matures_in(core) {
                until = until.max(world.now + wait + bound).min(latest);
            }
        }
        let Some(what) = what.filter(|_| !world.broken_already()) else { return false };
        if world.is_beyond_p9() {
            world.note_excuse("A7 (no rest after most disks were lost)");
        } else {
            world.broken("P6", format!("{when}: {what}"));
        }
        false
    }

    /// The bound of P6: the longest pause between two greetings, a case with the greatest stretch
    /// of its window, and three digests. Failed hooks, restarts and flapping add to it.
    fn bound(&self, world: &SimWorld) -> Duration {
        let timing = &self.timing;
        let unit = timing.ping_timeout + timing.probe_interval;
        let mut bound = Duration::from_millis(4_000) + unit * 6 + timing.digest_interval * 3;
        if !world.all_probe() {
            bound += unit * 20;
        }
        bound += world.checker.hook_patience;
        let faults = &self.case.faults;
        if faults.iter().any(|timed| matches!(timed.fault, Fault::Leave { .. } | Fault::Edit { .. })) {
            bound += Duration::from_secs(6);
        }
        if world.has_changed() {
            bound += limits::CONFIG_SKEW_DELAY * 4
                + crate::rules::lease::quarantine_duration(world.lease)
                + Duration::from_secs(6);
        }
        bound + world.checker.slowest + self.extra(world)
    }

    /// The time that leases and a slow operator add.
    fn extra(&self, world: &SimWorld) -> Duration {
        let dropped = world.things.iter().any(|thing| thing.policy == crate::config::IsolationPolicy::Drop);
        let lease = if dropped { world.lease * 3 + Duration::from_secs(8) } else { Duration::ZERO };
        // A host that was not healed may still answer for its items, and the others wait for that.
        let wire = Duration::from_millis(self.case.plan.arp_witness_ms * 2);
        lease + wire
    }
}
