//! Keeps the items of a system in line with its pool, where the pool is a list that a Lua script
//! returns.
//!
//! One server is in charge: the first of the system that is up and on which the pool does not keep
//! failing, provided that it has a quorum. It calls the script, and edits the catalog to match the
//! list. After an error all items stay as they are. The other servers call the script's
//! `preflight`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flip_core::catalog::{Edit, ListedItem};
use flip_core::config::Config;
use flip_systems::Handle;
use flip_systems::lua::{Engine, pool};
use serde_json::{Map, Value};

use super::{PoolProblems, is_in_charge_of_pool, submit_together_or_singly};
use crate::shared::lock;

/// The time between two calls of a script that does not wait for changes itself.
const DEFAULT_POLL_INTERVAL: Duration = Duration::from_secs(5);
const ERROR_BACKOFF: Duration = Duration::from_secs(2);
const PREFLIGHT_RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long a server on which the pool has failed leaves it to the next one.
const FAILURE_HOLD_DOWN_PERIOD: Duration = Duration::from_secs(60);
/// The longest time between two checks which server is in charge. No event says that a peer's pool
/// fails.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The least time between two calls, and between two checks which server is to make them.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the system's name, the script's name and the system's settings, for each system of this
/// server whose pool is a script.
pub(super) fn scripted_pools(config: &Config) -> Vec<(&str, &str, &Map<String, Value>)> {
    let systems = config.my().systems.iter().map(|system| &config.systems[*system]);
    systems
        .filter_map(|system| Some((&*system.name, system.hooks.pool.as_deref()?, &system.config)))
        .collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PoolRole {
    /// This server calls the script, and edits the catalog.
    InCharge,
    /// This server only calls `preflight`.
    Standby,
}

/// Alternates between running `preflight` and being in charge of the pool, until the node ends.
pub(super) async fn run(node: Handle, engine: Arc<Engine>, system: String, problems: PoolProblems) {
    loop {
        tokio::select! {
            reached = wait_for_role(&node, &system, PoolRole::InCharge) => if reached.is_none() { return },
            () = repeat_preflight(&node, &engine, &system, &problems) => {}
        }

        tokio::select! {
            _ = wait_for_role(&node, &system, PoolRole::Standby) => {}
            _ = reconcile(&node, &engine, &system, &problems) => {}
        }
    }
}

/// Calls the script's `preflight` repeatedly, and records its failures. This never returns, even if
/// the script has no `preflight`, so that `run` keeps waiting to be in charge.
async fn repeat_preflight(node: &Handle, engine: &Engine, name: &str, problems: &PoolProblems) {
    // The other servers pass this one over for as long as it reports its failure.
    if problems.current_failure(name).is_some() {
        tokio::time::sleep(FAILURE_HOLD_DOWN_PERIOD).await;
        lock(&problems.by_system).remove(name);
    }

    loop {
        let config = node.config();
        let Some(system) = config.systems.iter().find(|system| system.name == name) else { break };
        let Some((interval, result)) = pool::preflight(engine, system).await else { break };

        let pause = if result.is_ok() { interval } else { interval.min(PREFLIGHT_RETRY_DELAY) };
        problems.record(name, result.map_err(|why| format!("preflight: {why}")));
        tokio::time::sleep(pause).await;
    }
    std::future::pending().await
}

/// Waits until this server has the `wanted` role. Returns `None` if the node has ended.
async fn wait_for_role(node: &Handle, system: &str, wanted: PoolRole) -> Option<()> {
    loop {
        let mut events = node.events();
        let status = node.status().await?;
        let is_in_charge = status.has_quorum && is_in_charge_of_pool(&node.config(), system, &status);
        let role = if is_in_charge { PoolRole::InCharge } else { PoolRole::Standby };
        if role == wanted {
            return Some(());
        }
        // Any result means that something may have changed.
        let _ = tokio::time::timeout(ROLE_CHECK_INTERVAL, events.recv()).await;
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}

/// Calls the script again and again. Returns when the system is gone.
async fn reconcile(node: &Handle, engine: &Engine, name: &str, problems: &PoolProblems) -> Option<()> {
    let mut items = Vec::new();
    let mut version = None;
    loop {
        let config = node.config();
        let system = config.systems.iter().find(|system| system.name == name)?;
        // A script that returns a `version` gets it back in the next call, and then waits for a
        // change itself, so that call can follow at once. No `items` means that the list is
        // unchanged.
        let (outcome, pause) = match pool::list(engine, system, version.take()).await {
            Ok(list) => {
                if let Some(listed) = list.items {
                    items = listed;
                }
                version = list.version;

                let listing = node.catalog().await.ok()?.list();
                let present = listing.systems.into_iter().find(|system| system.name == name)?.items;
                let outcome = submit_together_or_singly(node, edits_to_match(name, &items, &present)).await;
                (outcome, if version.is_some() { MIN_INTERVAL } else { DEFAULT_POLL_INTERVAL })
            }
            Err(error) => {
                let outcome = Err(format!("{}; keeping the current addresses", error.message));
                (outcome, error.retry_after.unwrap_or(ERROR_BACKOFF).max(MIN_INTERVAL))
            }
        };
        problems.record(name, outcome);
        tokio::time::sleep(pause).await;
    }
}

/// Returns the edits that make the items of a pool match its list. Other items stay as they are.
fn edits_to_match(system: &str, listed: &[Map<String, Value>], present: &[ListedItem]) -> Vec<Edit> {
    let mut wanted = BTreeMap::new();
    for entry in listed {
        let mut value = Value::Object(entry.clone());
        // This key tells the pool's items from those that were added in other ways.
        value["pool"] = true.into();
        wanted.insert(entry["name"].as_str().unwrap_or_default(), value);
    }

    let mut edits = Vec::new();
    for item in present {
        let is_of_pool = item.entry.value["pool"] == true;
        match wanted.get(item.name.as_str()) {
            None if is_of_pool => {
                edits.push(Edit::RemoveItem { system: system.to_owned(), item: item.name.clone() })
            }
            // The entry has changed, so it is set again below.
            Some(value) if is_of_pool && *value != item.entry.value => {}
            // The item is up to date, or does not belong to the pool, so it needs no edit.
            _ => {
                wanted.remove(item.name.as_str());
            }
        }
    }

    for value in wanted.into_values() {
        // With `new: false`, the edit may replace an existing item.
        edits.push(Edit::SetItem { system: system.to_owned(), value, new: false });
    }
    edits
}
