//! The two halves of `flip.cached`, which keeps values in the daemon's memory. The first half returns
//! a value, or locks its name. The prelude then runs the script's function, and the second half stores
//! the result and unlocks the name. Other calls wait meanwhile, so the function runs once for all.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mlua::{Lua, Value};
use tokio::sync::OwnedMutexGuard;

use super::state::size_in_memory;
use super::{ApiContext, NativeLookup, text, to_lua_result};
use crate::lua::{json, limits};
use flip_runtime::os::lock;

/// A value, and when it was made.
type CacheEntry = Option<(Instant, serde_json::Value)>;
type SharedEntry = Arc<tokio::sync::Mutex<CacheEntry>>;

/// The entries of all scripts by name.
#[derive(Default)]
pub(in crate::lua) struct Cache(Mutex<Slots>);

#[derive(Default)]
struct Slots {
    by_name: BTreeMap<String, Slot>,
    bytes: usize,
}

struct Slot {
    entry: SharedEntry,
    used_at: Instant,
    /// The size of its name and its value.
    bytes: usize,
}

/// The entries that one call has locked.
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
        let slot = Slot { entry: Arc::clone(&entry), used_at: Instant::now(), bytes: name.len() };
        slots.bytes += slot.bytes;
        slots.by_name.insert(name.to_owned(), slot);
        slots.evict();
        entry
    }

    /// Records the size of an entry's new value.
    fn resize(&self, name: &str, value: Option<&serde_json::Value>) {
        let slots = &mut *lock(&self.0);
        let Some(slot) = slots.by_name.get_mut(name) else { return };

        slots.bytes -= slot.bytes;
        slot.bytes = name.len() + value.map_or(0, size_in_memory);
        slots.bytes += slot.bytes;
        slots.evict();
    }
}

impl Slots {
    /// Drops the least recently used entries until the rest is within the limits.
    fn evict(&mut self) {
        while self.by_name.len() > limits::MAX_CACHE_ENTRIES || self.bytes > limits::MAX_CACHE_BYTES {
            let oldest = self.by_name.iter().min_by_key(|(_, slot)| slot.used_at);
            let Some(name) = oldest.map(|(name, _)| name.clone()) else { return };
            self.bytes -= self.by_name.remove(&name).map_or(0, |slot| slot.bytes);
        }
    }
}

pub(super) fn create_lookup(lua: &Lua, context: Arc<ApiContext>) -> NativeLookup {
    let lookup = lua.create_async_function(move |lua, (name, seconds): (Value, Value)| {
        let context = Arc::clone(&context);
        async move {
            let (Ok(name), Ok(seconds)) = (text("cached", &name), lua.unpack::<f64>(seconds)) else {
                return to_lua_result::<()>(
                    &lua,
                    Err("cached: expected a name, seconds and a function".to_owned()),
                );
            };
            lock(&context.cache_locks.0).remove(&name);
            let entry = context.shared.cache.entry(&name).lock_owned().await;
            if let Some((_, value)) =
                entry.as_ref().filter(|(made, _)| made.elapsed().as_secs_f64() < seconds)
            {
                return to_lua_result(&lua, Ok(json::to_lua(&lua, value, &context.meter)?));
            }
            lock(&context.cache_locks.0).insert(name, entry);
            to_lua_result(&lua, Ok(Value::Nil))
        }
    })?;
    Ok(Some((Value::Function(lookup), true)))
}

pub(super) fn create_store(lua: &Lua, context: Arc<ApiContext>) -> NativeLookup {
    let store = lua.create_function(move |lua, (name, value): (String, Value)| {
        let entry = lock(&context.cache_locks.0).remove(&name);
        let json = (!value.is_nil()).then(|| json::from_lua(lua, &value, &context.meter)).transpose();
        if let (Some(mut entry), Ok(json)) = (entry, &json) {
            context.shared.cache.resize(&name, json.as_ref());
            *entry = json.clone().map(|json| (Instant::now(), json));
        }
        to_lua_result(lua, json.map(drop).map_err(|error| format!("cached: {error}")))
    })?;
    Ok(Some((Value::Function(store), false)))
}
