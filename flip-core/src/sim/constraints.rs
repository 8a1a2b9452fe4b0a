//! Limits for the placement of addresses in a case: the keys `servers`, `prefer` and `apart`.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::plan::{SimCase, SimPlan};
use crate::config::{PlacementConstraints, System};

/// The limits of one address. Servers and addresses are given by their numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The servers that may hold it; all if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<usize>,
    /// The servers that get it after its home.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next: Vec<usize>,
    /// The addresses that are never on one server with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart: Vec<usize>,
}

/// Gives the addresses of a system their limits.
pub(super) fn apply(limits: &BTreeMap<usize, Limits>, system: &mut System) {
    for (at, limits) in limits {
        let apart = limits.apart.iter().filter_map(|other| Some(system.items.get(*other)?.id));
        let placing = PlacementConstraints {
            servers: (!limits.servers.is_empty()).then(|| limits.servers.clone()),
            next: limits.next.clone(),
            apart: apart.collect(),
        };
        if *at < system.items.len() {
            system.items.edit(*at).placing = Some(Arc::new(placing));
        }
    }
}

/// Limits the addresses of some cases, drawn from a random source of their own. Cases that change
/// configs are left out: limits name servers by their positions.
pub(super) fn draw(case: &mut SimCase) {
    let mut rng = StdRng::seed_from_u64(case.seed ^ 0x11_3175);
    let SimPlan { servers, arbiters, addresses, catalog, limits, .. } = &mut case.plan;
    let members: Vec<_> = (0..*servers - *arbiters).collect();
    let changes = catalog.is_some() || case.faults.iter().any(|timed| timed.fault.kind() == "adopt");
    if changes || members.len() < 2 || rng.random_bool(0.85) {
        return;
    }
    for at in 0..addresses.len() {
        let mut some = |most: usize| -> Vec<usize> {
            let count = rng.random_range(0..=most.min(members.len()));
            let mut some: Vec<_> = members.sample(&mut rng, count).copied().collect();
            some.sort_unstable();
            some
        };
        let (mut own, next) = (Limits { servers: some(3), ..Limits::default() }, some(2));
        own.next = next;
        if at > 0 && rng.random_ratio(1, 3) {
            own.apart.push(rng.random_range(0..at));
        }
        if own != Limits::default() {
            limits.insert(at, own);
        }
    }
}
