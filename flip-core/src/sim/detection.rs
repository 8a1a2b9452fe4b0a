//! Measures how soon a cluster without items notices that a server is gone, how long a server may
//! be away, and how much servers send at rest.

use std::time::Duration;

use rand::RngExt;

use super::FaultLinks;
use super::network::NetworkFault;
use super::plan::SimPlan;
use super::steady_state::SteadyCluster;
use crate::config::Timing;
use crate::rules::view::Liveness;

/// Tokens of the network faults of this module.
const LOSS_FAULT_TOKEN: u64 = 1 << 60;
const CUT_FAULT_TOKEN: u64 = LOSS_FAULT_TOKEN + 1;

/// How the last server fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerFailure {
    /// Datagrams pass in neither direction, as with a server without power.
    Cut,
    /// It receives nothing.
    Deaf,
    /// Nothing that it sends arrives.
    Mute,
    /// Its daemon is stopped for this long.
    Away(Duration),
}

/// A cluster in which all servers are up, at some moment between two probes.
pub struct DetectionBench {
    cluster: SteadyCluster,
}

impl DetectionBench {
    /// Creates a cluster of so many servers with these timings.
    #[must_use]
    pub fn new(servers: usize, timing: &Timing, seed: u64) -> Self {
        let plan = SimPlan::simple(servers, "balanced", Vec::new());
        let mut cluster = SteadyCluster::with_timing(&plan, timing, seed);
        // Long enough for the turns to spread.
        let part = cluster.world.rng.random_range(0.0..1.0);
        cluster.run_for(timing.probe_interval.mul_f64(60.0 + part));
        Self { cluster }
    }

    /// Returns how many datagrams each server sends in a second, measured over `span`.
    pub fn frames(&mut self, span: Duration) -> f64 {
        let before = self.cluster.datagrams();
        self.cluster.run_for(span);
        let sent = self.cluster.datagrams() - before;
        sent as f64 / span.as_secs_f64() / self.cluster.world.hosts.len() as f64
    }

    /// Loses this part of all datagrams from now on.
    pub fn lose(&mut self, part: f64) {
        let world = &mut self.cluster.world;
        world.network.end(LOSS_FAULT_TOKEN, world.now);
        world.network.begin(LOSS_FAULT_TOKEN, NetworkFault::Loss(FaultLinks::All, part), world.now);
    }

    /// The number of verdicts so far.
    #[must_use]
    pub fn verdicts(&self) -> usize {
        self.cluster.world.checker.verdicts_seen.len()
    }

    /// Ends the last server, and returns how long it took until all others had declared it down.
    /// None if they had not after `most`.
    pub fn end(&mut self, end: ServerFailure, most: Duration) -> Option<Duration> {
        let world = &mut self.cluster.world;
        let (last, begun) = (world.hosts.len() - 1, world.now);
        match end {
            ServerFailure::Cut => {
                world.network.begin(CUT_FAULT_TOKEN, NetworkFault::Cut(FaultLinks::Of(last)), begun)
            }
            ServerFailure::Deaf => {
                world.network.begin(CUT_FAULT_TOKEN, NetworkFault::Cut(FaultLinks::To(last)), begun)
            }
            ServerFailure::Mute => {
                world.network.begin(CUT_FAULT_TOKEN, NetworkFault::Cut(FaultLinks::From(last)), begun)
            }
            ServerFailure::Away(span) => world.freeze(last, span),
        }
        while world.now.since(begun) < most {
            world.run_for(Duration::from_micros(250));
            let is_down = |host: usize| {
                let node = world.hosts[host].node.as_ref();
                node.is_some_and(|node| matches!(node.view().get(last).life, Liveness::Down))
            };
            if (0..last).all(is_down) {
                return Some(world.now.since(begun));
            }
        }
        None
    }
}
