//! Measures how soon a cluster without items notices that a server is gone, how long a server may
//! be away, and how much servers send at rest.

use std::time::Duration;

use rand::RngExt;

use super::Links;
use super::network::NetworkTrouble;
use super::plan::SimPlan;
use super::rest::AtRest;
use crate::config::Timing;
use crate::rules::view::Life;

/// Tokens of the network troubles of this module.
const LOSS: u64 = 1 << 60;
const END: u64 = LOSS + 1;

/// The way in which the last server ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Datagrams pass in neither direction, as with a server without power.
    Cut,
    /// It hears nothing.
    Deaf,
    /// Nobody hears it.
    Mute,
    /// Its daemon is stopped for this long.
    Away(Duration),
}

/// A cluster in which all servers are up, at some moment between two probes.
pub struct Detection {
    cluster: AtRest,
}

impl Detection {
    /// Creates a cluster of so many servers with these timings.
    #[must_use]
    pub fn new(servers: usize, timing: &Timing, seed: u64) -> Self {
        let plan = SimPlan::simple(servers, "balanced", Vec::new());
        let mut cluster = AtRest::with_timing(&plan, timing, seed);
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
        world.network.end(LOSS, world.now);
        world.network.begin(LOSS, NetworkTrouble::Loss(Links::All, part), world.now);
    }

    /// The number of verdicts so far.
    #[must_use]
    pub fn verdicts(&self) -> usize {
        self.cluster.world.checker.verdicts_seen.len()
    }

    /// Ends the last server, and returns how long it took until all others had declared it down.
    /// None if they had not after `most`.
    pub fn end(&mut self, end: End, most: Duration) -> Option<Duration> {
        let world = &mut self.cluster.world;
        let (last, begun) = (world.hosts.len() - 1, world.now);
        match end {
            End::Cut => world.network.begin(END, NetworkTrouble::Cut(Links::Of(last)), begun),
            End::Deaf => world.network.begin(END, NetworkTrouble::Cut(Links::To(last)), begun),
            End::Mute => world.network.begin(END, NetworkTrouble::Cut(Links::From(last)), begun),
            End::Away(span) => world.freeze(last, span),
        }
        while world.now.since(begun) < most {
            world.run_for(Duration::from_micros(250));
            let is_down = |host: usize| {
                let node = world.hosts[host].node.as_ref();
                node.is_some_and(|node| matches!(node.view().get(last).life, Life::Down))
            };
            if (0..last).all(is_down) {
                return Some(world.now.since(begun));
            }
        }
        None
    }
}
