//! Calls the functions `items` and `preflight` of a pool's script, for the daemon and for
//! `flip hook run`.
//!
//! `items` returns the pool's list of addresses, and may add a *version* of it. If it does, the
//! next call gets that version, may wait for a change, and may return nil and a version to say that
//! nothing has changed.

use std::sync::Arc;
use std::time::Duration;

use flip_core::config::System;
use serde_json::{Map, Value};

use super::call::EntryPoint;
use super::handler::hook_result;
use super::{Engine, ScriptCall, ScriptHook};

/// The shortest timeout for `items`. It is long because the call may wait for a change.
const MIN_ITEMS_TIMEOUT: Duration = Duration::from_secs(120);

/// The results of `items`.
#[derive(Debug)]
pub struct PoolList {
    /// Entries as in `data`, each with a `name`; none if the last list still holds.
    pub items: Option<Vec<Map<String, Value>>>,
    /// The argument for the next call, which then waits for a change.
    pub version: Option<String>,
}

/// A call of `items` that has returned no list.
#[derive(Debug)]
pub struct PoolError {
    /// One line for the operator.
    pub message: String,
    /// The time after which the script wants to be called again (`flip.later`).
    pub retry_after: Option<Duration>,
}

impl PoolError {
    const fn without_retry(message: String) -> Self {
        Self { message, retry_after: None }
    }
}

/// Returns the list of a system's pool. `version` is from the last result.
///
/// # Errors
/// When the script is missing or fails, or returns something else.
pub async fn list(engine: &Engine, system: &System, version: Option<String>) -> Result<PoolList, PoolError> {
    let Some(script) = system.hooks.pool.as_ref().and_then(|name| engine.script(name)) else {
        return Err(PoolError::without_retry(format!("system {} has no script under `pool`", system.name)));
    };

    let call = ScriptCall {
        config: Arc::new(system.config.clone()),
        reason: "pool".to_owned(),
        timeout: system.hooks.timeout.unwrap_or_default().max(MIN_ITEMS_TIMEOUT),
        // `items` is no `ScriptHook`: the entry point below selects the function. `Post` stands in
        // as a hook that the script may not lack.
        ..ScriptCall::new(&script, ScriptHook::Post, &system.name, &system.name)
    };
    let attempt = engine.call_once(call, EntryPoint::Items(version.clone())).await;
    hook_result(attempt.report).map_err(|message| PoolError { message, retry_after: attempt.retry_after })?;

    let next_version = attempt.pool_listing["version"].as_str().map(str::to_owned);
    let items = match &attempt.pool_listing["items"] {
        Value::Null if version.is_some() && next_version.is_some() => None,
        // Lua cannot tell an empty list from an empty object, so `{}` arrives as an object.
        Value::Object(empty) if empty.is_empty() => Some(Vec::new()),
        list => {
            let Some(entries) = named_entries(list) else {
                return Err(PoolError::without_retry(format!(
                    "{}: `items` must return a list of addresses, or of tables with the key `ip`",
                    script.file
                )));
            };
            Some(entries)
        }
    };
    Ok(PoolList { items, version: next_version })
}

/// Calls the script's `preflight`, which tests whether this server could fetch the list if that
/// became its job. Returns the interval until the next test, and the result; `None` if the pool
/// needs no such test.
pub async fn preflight(engine: &Engine, system: &System) -> Option<(Duration, Result<(), String>)> {
    let script = engine.script(system.hooks.pool.as_ref()?)?;
    // If the same script also moves the addresses (key `via`), it is already tested for each item.
    if !script.has_function("preflight") || system.hooks.via == system.hooks.pool {
        return None;
    }

    // The hook `Observe` only selects the engine's separate permits for observations.
    let mut call = ScriptCall::new(&script, ScriptHook::Observe, &system.name, &system.name);
    call.config = Arc::new(system.config.clone());
    call.reason = "preflight".to_owned();
    call.timeout = system.hooks.timeout.unwrap_or(call.timeout);

    let result = hook_result(engine.call_entry_point(call, EntryPoint::Preflight).await);
    Some((script.declarations.preflight_interval.unwrap_or(super::preflight::DEFAULT_INTERVAL), result))
}

fn named_entries(list: &Value) -> Option<Vec<Map<String, Value>>> {
    list.as_array()?.iter().map(named_entry).collect()
}

/// Turns an address or a table into an entry of `data`. One without a `name` is named after its
/// first address, without the prefix length and the interface.
fn named_entry(item: &Value) -> Option<Map<String, Value>> {
    let mut entry = match item {
        Value::Object(fields) => fields.clone(),
        address => Map::from_iter([("ip".to_owned(), address.clone())]),
    };

    let addresses = entry.get("ip")?;
    let first = addresses.get(0).unwrap_or(addresses).as_str()?;
    let default_name = Value::from(first.split(['/', '@']).next());

    let name = entry.entry("name").or_insert(default_name);
    if name.is_string() { Some(entry) } else { None }
}
