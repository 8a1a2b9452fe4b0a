//! `flip.cached(name, seconds, make)`, which keeps the result of the script's function `make` in
//! the daemon's memory, for all scripts. Its Lua part in `prelude.luau` takes three steps:
//!
//! 1. `lookup` returns the value if it is fresh. Otherwise it leaves the name locked.
//! 2. The Lua part calls `make`.
//! 3. `store` keeps the result, and unlocks the name.
//!
//! Other calls with the same name wait for the lock, so `make` runs once for all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use flip_runtime::os::lock;
use mlua::{Lua, MultiValue, Value};

use super::arguments::text;
use super::locks::LockName;
use super::state::size_in_memory;
use super::{ApiContext, ApiResult, NativeLookup, asynchronous, synchronous, to_lua_result};
use crate::lua::{json, limits};

pub(super) fn create_lookup(lua: &Lua, context: Arc<ApiContext>) -> NativeLookup {
    asynchronous(lua.create_async_function(move |lua, (name, seconds): (Value, Value)| {
        lookup(lua, Arc::clone(&context), name, seconds)
    })?)
}

pub(super) fn create_store(lua: &Lua, context: Arc<ApiContext>) -> NativeLookup {
    synchronous(lua.create_function(move |lua, (name, value): (String, Value)| {
        let result = store(lua, &context, &name, &value);
        context.locks.release(&LockName::CacheEntry(name));
        to_lua_result(lua, result)
    })?)
}

/// Returns the value of a name if it is younger than `seconds`. Otherwise it returns nil, and this
/// call keeps the name locked.
async fn lookup(lua: Lua, context: Arc<ApiContext>, name: Value, seconds: Value) -> mlua::Result<MultiValue> {
    let (Ok(name), Ok(seconds)) = (text("cached", &name), lua.unpack::<f64>(seconds)) else {
        return to_lua_result::<()>(&lua, Err("cached: expected a name, seconds and a function".to_owned()));
    };

    // A call that has locked this name before would otherwise wait for itself.
    let lock_name = LockName::CacheEntry(name.clone());
    context.locks.release(&lock_name);
    context.locks.acquire(&context.shared.locks, lock_name.clone()).await;

    let Some(value) = context.shared.cache.get(&name, seconds) else {
        return to_lua_result(&lua, Ok(Value::Nil));
    };
    context.locks.release(&lock_name);
    to_lua_result(&lua, Ok(json::to_lua(&lua, &value, &context.meter)?))
}

/// Stores a value, or clears its name for nil.
fn store(lua: &Lua, context: &ApiContext, name: &str, value: &Value) -> ApiResult<()> {
    let json = match value {
        Value::Nil => None,
        value => {
            Some(json::from_lua(lua, value, &context.meter).map_err(|error| format!("cached: {error}"))?)
        }
    };
    context.shared.cache.set(name, json);
    Ok(())
}

/// The entries of all scripts by name.
#[derive(Default)]
pub(in crate::lua) struct Cache(Mutex<LruTable>);

#[derive(Default)]
struct LruTable {
    by_name: BTreeMap<String, LruSlot>,
    bytes: usize,
}

struct LruSlot {
    value: Arc<serde_json::Value>,
    made_at: Instant,
    used_at: Instant,
    /// The size of its name and its value.
    bytes: usize,
}

impl Cache {
    /// Returns the value of a name if it is younger than `seconds`.
    fn get(&self, name: &str, seconds: f64) -> Option<Arc<serde_json::Value>> {
        let mut slots = lock(&self.0);
        let slot = slots.by_name.get_mut(name)?;
        slot.used_at = Instant::now();
        (slot.made_at.elapsed().as_secs_f64() < seconds).then(|| Arc::clone(&slot.value))
    }

    fn set(&self, name: &str, value: Option<serde_json::Value>) {
        let mut slots = lock(&self.0);
        slots.remove(name);
        let Some(value) = value else { return };

        let now = Instant::now();
        let bytes = name.len() + size_in_memory(&value);
        slots.bytes += bytes;
        slots
            .by_name
            .insert(name.to_owned(), LruSlot { value: Arc::new(value), made_at: now, used_at: now, bytes });
        slots.evict();
    }
}

impl LruTable {
    /// Drops the least recently used entries until the rest is within the limits.
    fn evict(&mut self) {
        while self.by_name.len() > limits::MAX_CACHE_ENTRIES || self.bytes > limits::MAX_CACHE_BYTES {
            let oldest = self.by_name.iter().min_by_key(|(_, slot)| slot.used_at);
            let Some(name) = oldest.map(|(name, _)| name.clone()) else { return };
            self.remove(&name);
        }
    }

    fn remove(&mut self, name: &str) {
        if let Some(slot) = self.by_name.remove(name) {
            self.bytes -= slot.bytes;
        }
    }
}
