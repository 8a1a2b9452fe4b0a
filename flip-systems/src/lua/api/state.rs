//! `flip.state` and `flip.item_state`: named values that last from call to call, in the daemon's
//! memory.
//!
//! The operations are those of memcached. `add` and `incr` are atomic. Unlike the cache, this store
//! never drops a value early: a write fails if it is full.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flip_runtime::os::lock;
use mlua::{Lua, Value};

use super::arguments::text;
use super::{ApiContext, ApiResult, NativeLookup, synchronous, to_lua_result};
use crate::lua::json;
use crate::lua::limits::MAX_STATE_BYTES;

type Json = serde_json::Value;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Get,
    Set,
    Add,
    Incr,
}

/// Creates a function such as `state.get` or `item_state.set`.
pub(super) fn create_function(lua: &Lua, name: &str, context: Arc<ApiContext>) -> NativeLookup {
    let Some((store, operation)) = name.split_once('.') else { return Ok(None) };
    let operation = match operation {
        "get" => Operation::Get,
        "set" => Operation::Set,
        "add" => Operation::Add,
        "incr" => Operation::Incr,
        _ => return Ok(None),
    };
    // All values share one map. A key of `item_state` is `SYSTEM\nITEM\nADDRESS\nNAME`, so each
    // address of a group has its own values. A key of `state` is `\nNAME`.
    let prefix = match store {
        "item_state" => format!("{}{}\n", item_prefix(&context.system, &context.item), context.address),
        _ => "\n".to_owned(),
    };

    let name = name.to_owned();
    let function = lua.create_function(move |lua, (key, value, seconds): (Value, Value, Value)| {
        let result = text("name", &key).and_then(|key| {
            let value = json::from_lua(lua, &value, &context.meter)?;
            let lifetime = parse_lifetime(lua, seconds)?;
            apply(&context, operation, format!("{prefix}{key}"), value, lifetime)
        });

        match result {
            Ok(Some(value)) => to_lua_result(lua, Ok(json::to_lua(lua, &value, &context.meter)?)),
            Ok(None) => to_lua_result(lua, Ok(Value::Nil)),
            Err(error) => to_lua_result::<()>(lua, Err(format!("{name}: {error}"))),
        }
    })?;
    synchronous(function)
}

/// Parses the lifetime of a value. Returns none if the value never expires: for nil, and for a
/// number that is too large for a `Duration`.
fn parse_lifetime(lua: &Lua, seconds: Value) -> ApiResult<Option<Duration>> {
    match lua.unpack::<Option<f64>>(seconds) {
        Ok(None) => Ok(None),
        Ok(Some(seconds)) if seconds >= 0.0 => Ok(Duration::try_from_secs_f64(seconds).ok()),
        Ok(Some(_)) | Err(_) => Err("expected a number of seconds, at least 0".to_owned()),
    }
}

fn apply(
    context: &ApiContext,
    operation: Operation,
    key: String,
    value: Json,
    lifetime: Option<Duration>,
) -> ApiResult<Option<Json>> {
    let now = context.shared.now();
    let expires = lifetime.and_then(|lifetime| now.checked_add(lifetime));
    let mut entries = lock(&context.shared.state.0);
    let existing = entries.get(&key, now);

    match operation {
        Operation::Get => Ok(existing.map(|entry| entry.value.clone())),
        Operation::Set if value.is_null() => {
            entries.remove(&key);
            Ok(None)
        }
        Operation::Set => {
            entries.insert(key, value, expires, now)?;
            Ok(None)
        }
        Operation::Add if existing.is_some() => Ok(Some(false.into())),
        Operation::Add => {
            entries.insert(key, value, expires, now)?;
            Ok(Some(true.into()))
        }
        Operation::Incr => {
            // A counter keeps the lifetime that it got first, so that it counts within a window.
            let expires = existing.map_or(expires, |entry| entry.expires);
            let count = existing.map_or(Some(0.0), |entry| entry.value.as_f64());
            let (Some(count), Some(step)) = (count, value.as_f64()) else {
                return Err("expected numbers, as the step and in the state".to_owned());
            };

            let sum = Json::from(count + step);
            entries.insert(key, sum.clone(), expires, now)?;
            Ok(Some(sum))
        }
    }
}

/// The values of all scripts.
#[derive(Default)]
pub(in crate::lua) struct StateStore(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    by_key: BTreeMap<String, Entry>,
    bytes: usize,
}

struct Entry {
    value: Json,
    bytes: usize,
    expires: Option<Instant>,
}

/// Returns about how many bytes of memory a value takes.
pub(super) fn size_in_memory(json: &Json) -> usize {
    let on_heap = match json {
        Json::Null | Json::Bool(_) | Json::Number(_) => 0,
        Json::String(text) => text.len(),
        Json::Array(values) => values.iter().map(size_in_memory).sum(),
        Json::Object(fields) => {
            fields.iter().map(|(key, value)| size_of::<String>() + key.len() + size_in_memory(value)).sum()
        }
    };
    size_of::<Json>() + on_heap
}

/// Returns the beginning of the keys of an item. Line feeds separate the parts of a key, because no
/// name of a system or an item has one.
fn item_prefix(system: &str, item: &str) -> String {
    format!("{system}\n{item}\n")
}

impl StateStore {
    pub(in crate::lua) fn clear_item(&self, system: &str, item: &str) {
        let prefix = item_prefix(system, item);
        let mut entries = lock(&self.0);

        let keys = entries.by_key.range(prefix.clone()..).map(|(key, _)| key);
        let keys: Vec<_> = keys.take_while(|key| key.starts_with(&prefix)).cloned().collect();
        for key in keys {
            entries.remove(&key);
        }
    }
}

impl Entry {
    fn is_live(&self, now: Instant) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

impl Entries {
    fn get(&self, key: &str, now: Instant) -> Option<&Entry> {
        self.by_key.get(key).filter(|entry| entry.is_live(now))
    }

    fn remove(&mut self, key: &str) {
        if let Some(entry) = self.by_key.remove(key) {
            self.bytes -= entry.bytes;
        }
    }

    fn insert(&mut self, key: String, value: Json, expires: Option<Instant>, now: Instant) -> ApiResult<()> {
        let bytes = key.len() + size_of::<Entry>() + size_in_memory(&value);

        // Expired values are removed only when their room is needed.
        if self.bytes + bytes > MAX_STATE_BYTES {
            self.by_key.retain(|_, entry| entry.is_live(now));
            self.bytes = self.by_key.values().map(|entry| entry.bytes).sum();
        }

        let replaced = self.by_key.get(&key).map_or(0, |entry| entry.bytes);
        if self.bytes - replaced + bytes > MAX_STATE_BYTES {
            return Err(format!(
                "the state of all scripts would exceed {} MiB; store less, set unused values to nil, or give \
                 them a lifetime",
                MAX_STATE_BYTES >> 20
            ));
        }

        self.bytes = self.bytes - replaced + bytes;
        self.by_key.insert(key, Entry { value, bytes, expires });
        Ok(())
    }
}
