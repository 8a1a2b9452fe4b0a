//! Federations: clusters whose servers are whole sites, far from each other. Sites are cut off,
//! slow, without power, and start again, and their leaders are replaced.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::plan::{SimCase, SimIsolationPolicy, SimPlan};
use super::swarm::schedule;

/// The faults of sites, by the names of [`Fault::kind`](super::Fault::kind). A killed node stands
/// for a change of the server that speaks for its site.
const FAMILIES: [&str; 10] =
    ["loss", "burst", "delay", "cut", "split", "kill", "power-off", "freeze", "slow", "hooks"];

/// Draws the case of a seed: a federation and its faults.
#[must_use]
pub fn draw_sites(seed: u64) -> SimCase {
    let mut rng = StdRng::seed_from_u64(seed ^ 0x0517_E500);
    let servers = rng.random_range(3..=7);
    let items = rng.random_range(1..=5);
    let policies = [SimIsolationPolicy::Drop, SimIsolationPolicy::Drop, SimIsolationPolicy::Keep];
    let mut plan = SimPlan::simple(servers, "wan", Vec::new());
    // Global items are given up by a hook.
    plan.programs = (0..items).filter_map(|_| policies.choose(&mut rng).copied()).collect();
    plan.arbiters = usize::from(rng.random_bool(0.5));
    plan.lease_ms = 15_000;
    plan.latency_us = (8_000, 30_000);
    plan.length_ms = rng.random_range(60_000..=300_000);
    plan.ppm = (0..servers).map(|_| rng.random_range(-200..=200)).collect();
    plan.apart = rng.random_bool(0.4);
    let families: Vec<_> = FAMILIES.into_iter().filter(|_| rng.random_bool(0.4)).collect();
    let faults = schedule(&families, &plan, &mut rng);
    SimCase { about: "a federation".to_owned(), seed, plan, faults }
}
