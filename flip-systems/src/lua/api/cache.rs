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
use tokio::sync::OwnedMutexGuard;

use super::arguments::text;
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
        to_lua_result(lua, store(lua, &context, &name, &value))
    })?)
}

/// Returns the value of a name if it is younger than `seconds`. Otherwise it returns nil, and this
/// call keeps the name locked.
async fn lookup(lua: Lua, context: Arc<ApiContext>, name: Value, seconds: Value) -> mlua::Result<MultiValue> {
    let (Ok(name), Ok(seconds)) = (text("cached", &name), lua.unpack::<f64>(seconds)) else {
        return to_lua_result::<()>(&lua, Err("cached: expected a name, seconds and a function".to_owned()));
    };

    // A call that has locked this name before would otherwise wait for itself.
    lock(&context.cache_locks.0).remove(&name);
    let entry = context.shared.cache.entry(&name).lock_owned().await;
    if let Some(cached) = &*entry
        && cached.made_at.elapsed().as_secs_f64() < seconds
    {
        return to_lua_result(&lua, Ok(json::to_lua(&lua, &cached.value, &context.meter)?));
    }

    lock(&context.cache_locks.0).insert(name, entry);
    to_lua_result(&lua, Ok(Value::Nil))
}

/// Stores a value under a name that this call has locked, or clears it for nil. The name is
/// unlocked in any case.
fn store(lua: &Lua, context: &ApiContext, name: &str, value: &Value) -> ApiResult<()> {
    let locked_entry = lock(&context.cache_locks.0).remove(name);
    let json = match value {
        Value::Nil => None,
        value => {
            Some(json::from_lua(lua, value, &context.meter).map_err(|error| format!("cached: {error}"))?)
        }
    };

    if let Some(mut entry) = locked_entry {
        context.shared.cache.record_size(name, json.as_ref());
        *entry = json.map(|value| CachedValue { value, made_at: Instant::now() });
    }
    Ok(())
}

struct CachedValue {
    value: serde_json::Value,
    made_at: Instant,
}

/// `None` until a value is stored, and after nil was stored.
type CacheEntry = Option<CachedValue>;
/// An entry with the lock of its name, which a call holds from `lookup` to `store`.
type SharedEntry = Arc<tokio::sync::Mutex<CacheEntry>>;

/// The entries of all scripts by name.
#[derive(Default)]
pub(in crate::lua) struct Cache(Mutex<LruTable>);

#[derive(Default)]
struct LruTable {
    by_name: BTreeMap<String, LruSlot>,
    bytes: usize,
}

struct LruSlot {
    entry: SharedEntry,
    used_at: Instant,
    /// The size of its name and its value.
    bytes: usize,
}

/// The entries that one call of a script has locked. The locks are released when the call ends,
/// even if it never reached `store`.
#[derive(Default)]
pub(in crate::lua) struct CacheLocks(Mutex<BTreeMap<String, OwnedMutexGuard<CacheEntry>>>);

impl CacheLocks {
    pub(in crate::lua) fn release_all(&self) {
        lock(&self.0).clear();
    }
}

impl Cache {
    fn entry(&self, name: &str) -> SharedEntry {
        let mut slots = lock(&self.0);
        if let Some(slot) = slots.by_name.get_mut(name) {
            slot.used_at = Instant::now();
            return Arc::clone(&slot.entry);
        }

        let entry = SharedEntry::default();
        let slot = LruSlot { entry: Arc::clone(&entry), used_at: Instant::now(), bytes: name.len() };
        slots.bytes += slot.bytes;
        slots.by_name.insert(name.to_owned(), slot);
        slots.evict();
        entry
    }

    /// Records the size of an entry's new value.
    fn record_size(&self, name: &str, value: Option<&serde_json::Value>) {
        let slots = &mut *lock(&self.0);
        let Some(slot) = slots.by_name.get_mut(name) else { return };

        slots.bytes -= slot.bytes;
        slot.bytes = name.len() + value.map_or(0, size_in_memory);
        slots.bytes += slot.bytes;
        slots.evict();
    }
}

impl LruTable {
    /// Drops the least recently used entries until the rest is within the limits.
    fn evict(&mut self) {
        while self.by_name.len() > limits::MAX_CACHE_ENTRIES || self.bytes > limits::MAX_CACHE_BYTES {
            let oldest = self.by_name.iter().min_by_key(|(_, slot)| slot.used_at);
            let Some(name) = oldest.map(|(name, _)| name.clone()) else { return };
            if let Some(slot) = self.by_name.remove(&name) {
                self.bytes -= slot.bytes;
            }
        }
    }
}
