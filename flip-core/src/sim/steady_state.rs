//! A large cluster at rest: all servers are up, and have known each other for long. If thousands of
//! nodes started, they would exchange news for hours of processor time before there was anything to
//! measure.

use std::time::Duration;

use super::plan::SimPlan;
use super::world::SimWorld;
use super::world_event::QueuedInput;
use crate::config::{Config, Timing};

/// The generation of every node.
const INITIAL_GENERATION: u64 = 1 << 60;

/// A cluster without faults.
pub struct SteadyCluster {
    pub(super) world: SimWorld,
}

impl SteadyCluster {
    /// Creates all servers of this plan. They are up and know each other, but have not sent
    /// anything yet.
    #[must_use]
    pub fn new(plan: &SimPlan, seed: u64) -> Self {
        Self::with_timing(plan, &plan.config(0).timing, seed)
    }

    /// The same with other timings than those of the plan's profile.
    pub(super) fn with_timing(plan: &SimPlan, timing: &Timing, seed: u64) -> Self {
        #[cfg(feature = "sweeps")]
        super::prepare_thread(!plan.cipher);
        let config = Config { timing: timing.clone(), ..plan.config(0) };
        let servers = config.servers.len();
        let configs: Vec<_> = (0..servers).map(|me| Config { me, ..config.clone() }).collect();
        let us = Duration::from_micros;
        let latency = (us(plan.latency_us.0), us(plan.latency_us.1));
        let mut world = SimWorld::new(&config, configs, seed, latency, &plan.ppm);
        // A generation is the stored one plus one, if that is beyond the clock.
        for host in &mut world.hosts {
            host.stored = Some(INITIAL_GENERATION - 1);
        }
        let pause = config.timing.probe_interval / u32::try_from(servers).unwrap_or(u32::MAX);
        for index in 0..servers {
            world.boot(index);
            if let Some(node) = &mut world.hosts[index].node {
                node.parts.assume_all_up(INITIAL_GENERATION);
            }
            world.hosts[index].inbox.push_back(QueuedInput::Tick);
            world.pump(index);
            world.run_for(pause);
        }
        Self { world }
    }

    /// Runs the cluster for `span`.
    pub fn run_for(&mut self, span: Duration) {
        self.world.run_for(span);
        self.world.check_limits();
    }

    /// Digest of everything that happened so far.
    #[must_use]
    pub fn trace(&self) -> u64 {
        self.world.trace()
    }

    /// Datagrams sent so far.
    #[must_use]
    pub const fn datagrams(&self) -> u64 {
        self.world.datagrams
    }

    /// Describes anything that must not happen while nothing goes wrong: a verdict, a broken
    /// promise, a node without a quorum or with another view than the rest.
    #[must_use]
    pub fn wrong(&self) -> Option<String> {
        let all: Vec<_> = (0..self.world.hosts.len()).collect();
        let checker = &self.world.checker;
        if let Some(broken) = checker.violations.first() {
            return Some(format!("{} at {}: {}", broken.promise, broken.at, broken.what));
        }
        if checker.verdicts > 0 {
            return Some(format!("{} verdicts where nothing is wrong", checker.verdicts));
        }
        self.world.unsettled(&all)
    }
}
