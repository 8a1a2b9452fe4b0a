//! Runs a user's own cluster through one fault, for `flip simulate`.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value};

use super::catalog::SimCatalogs;
use super::config_change::ConfigChange;
use super::fault::{Fault, FaultLinks, ScheduledFault};
use super::health::HealthCheckPlan;
use super::plan::{SimCase, SimPlan};
use super::protocol::SimProtocol;
use super::resolver::with_addresses;
use super::run::{SimOutcome, play, run_config};
use super::swarm::schedule;
use crate::base::time::millis;
use crate::catalog::FileLayer;
use crate::config::Config;
use crate::lifecycle::ServerFile;

/// When the fault begins. The time until the next ping or renewal has to differ between the seeds.
const FAULT_START_MS: Range<u64> = 1_000..2_000;
/// The longest that a fault lasts.
const MAX_FAULT_MS: u64 = 30_000;
/// How long the cluster is watched after the fault, and after the wait for leases.
const OBSERVATION_MS: u64 = 15_000;

/// The largest cluster that is simulated with faults on single links.
pub const MAX_LINK_FAULT_SERVERS: usize = 128;

/// Runs a cluster of this file through one fault of this kind (a name of `FAMILIES`), and measures
/// its items from the beginning of the fault to a while after its end. None if the kind is unknown.
#[doc(hidden)]
#[must_use]
pub fn simulate_file(file: &ServerFile, kind: &str, seed: u64) -> Option<SimOutcome> {
    let file = with_fixed_members(file);
    let config = file.config.clone();
    let case = draw(&config, kind, seed)?;

    let has_catalogs = !case.faults.iter().any(|timed| SimProtocol::needs_fixed_config(&timed.fault));
    let catalogs = has_catalogs.then(|| SimCatalogs::of_user(&case, file));
    Some(play(&case, &config, &config, catalogs, None, false))
}

/// As `simulate_file`, for nodes that have only this config and no catalog.
#[must_use]
pub fn simulate(config: &Config, kind: &str, seed: u64) -> Option<SimOutcome> {
    let config = &with_addresses(config);
    draw(config, kind, seed).map(|case| run_config(&case, config, config, false))
}

/// Returns a file whose servers keep their addresses and are never forgotten, as the hosts of this
/// world.
fn with_fixed_members(file: &ServerFile) -> ServerFile {
    let mut root: Map<String, Value> = serde_json::from_str(&file.layer.text).expect("a JSON object");
    root.remove("forget_after");
    make_items_local(&mut root);
    let layer = FileLayer::new(file.layer.version, &root.into()).expect("it is no longer than before");

    let config = Config { forget_after: None, ..with_addresses(&file.config) };
    ServerFile { config, layer, ..file.clone() }
}

/// Gives the site its global items. A catalog leaves those to the federation, which is not
/// simulated.
fn make_items_local(root: &mut Map<String, Value>) {
    let Some(cluster) = root.get_mut("cluster").and_then(Value::as_object_mut) else { return };
    let spellings = cluster.iter_mut().filter(|(key, _)| ["system", "systems"].contains(&key.as_str()));
    for system in spellings.filter_map(|(_, systems)| systems.as_object_mut()).flat_map(Map::values_mut) {
        let items = system.get_mut("data").and_then(Value::as_array_mut).into_iter().flatten();
        for item in items.filter_map(Value::as_object_mut) {
            item.remove("global");
        }
    }
}

pub fn draw(config: &Config, kind: &str, seed: u64) -> Option<SimCase> {
    let servers = config.servers.len();
    let mut plan = SimPlan::simple(servers, "balanced", Vec::new());
    plan.lease_ms = u64::try_from(config.lease.as_millis()).unwrap_or(u64::MAX);
    plan.length_ms = 3 * MAX_FAULT_MS;
    plan.checks = HealthCheckPlan::of(config);
    let mut rng = StdRng::seed_from_u64(seed);
    let fault = loop {
        let fault = schedule(&[kind], &plan, &mut rng).into_iter().next()?.fault;
        // An item that was taken out of the config has no holder, which would spoil the figures.
        if !removes_item(&fault) {
            break fault;
        }
    };
    let lease_wait_ms = millis(config.timing_tradeoff().leased.unwrap_or_default());
    let at_ms = rng.random_range(FAULT_START_MS);
    plan.length_ms = at_ms + fault.millis() + lease_wait_ms + OBSERVATION_MS;
    let unwitnessed = (servers == 2).then(|| behind_the_cut(&fault)).flatten();
    let faults = [Some(fault), unwitnessed].into_iter().flatten();
    let faults = faults.map(|fault| ScheduledFault { at_ms, fault }).collect();
    plan.cipher = true;
    Some(SimCase { about: String::new(), seed, plan, faults })
}

/// Returns a fault that cuts a server off from its witness too, if the first one isolates it. In a
/// larger cluster, the other servers already show who is isolated.
const fn behind_the_cut(fault: &Fault) -> Option<Fault> {
    match fault {
        Fault::Cut { on: FaultLinks::Of(host) | FaultLinks::From(host) | FaultLinks::To(host), ms } => {
            Some(Fault::Witness { host: *host, ms: *ms })
        }
        _ => None,
    }
}

const fn removes_item(fault: &Fault) -> bool {
    matches!(fault, Fault::Edit { add: false } | Fault::Adopt { change: ConfigChange::RemoveItem(_), .. })
}

/// The longest that the one fault of [`simulate`] lasts.
#[must_use]
pub const fn longest() -> Duration {
    Duration::from_millis(MAX_FAULT_MS)
}
